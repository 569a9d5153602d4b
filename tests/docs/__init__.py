"""The examples, commands and deployment files of the documentation work as it says."""
