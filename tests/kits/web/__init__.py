"""The HTTP server and the interface for clients, fake nodes behind them, and clients in front."""
