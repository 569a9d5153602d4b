"""Tests of classes whose state is their fields."""
