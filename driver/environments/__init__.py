"""The Python environments of users."""
