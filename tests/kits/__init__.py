"""Helpers that several test modules share, in a folder for each subject."""
