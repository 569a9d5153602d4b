"""The drivers, which give a client its connections and its time: for Twisted, for threads and for asyncio."""
