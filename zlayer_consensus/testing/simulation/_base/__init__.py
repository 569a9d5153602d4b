"""What every part of a run uses: the time, the trace and the context.

- ``_time``, ``_executor``: clocks, and threads that take simulated time.
- ``_context``, ``_trace``: what each part gets, and the record of events.
"""
