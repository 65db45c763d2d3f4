"""Certificates, credentials and authorization."""
