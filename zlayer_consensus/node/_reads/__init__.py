"""When a read may be answered, and when a live query has to run again."""
