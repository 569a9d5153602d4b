"""What all routes share: routing, authentication, errors and streamed responses."""
