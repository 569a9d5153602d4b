"""Settings, as far as several packages read them."""
