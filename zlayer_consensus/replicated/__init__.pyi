"""What other packages import from this one, each when it is first used. Only the names in ``__all__`` are public."""

from ._class import Replicated as Replicated
from ._definition import declared_fields as declared_fields
from ._definition import Definition as Definition
from ._draft import Workspace as Workspace
from ._machine import ClassMachine as ClassMachine
from ._methods import command as command
from ._methods import query as query
from ._running import running as running
from ._running import Timers as Timers
from ._records import for_new_cluster as for_new_cluster
from ._records import MIGRATION as MIGRATION
from ._records import RecordChange as RecordChange
from ._records import Records as Records
from ._check import ReleaseCheck as ReleaseCheck
from ._check import StateCopy as StateCopy
from ._fields import describe_changes as describe_changes
from ._records import describe_records as describe_records
from ._records import split_changes as split_changes
from ._methods import task as task
from ._running import current_task as current_task
from ._listing import list_calls as list_calls
from ._records import task_id as task_id
from ._check import PendingTasks as PendingTasks
from ._methods import Task as Task
from ._records import RETURNED as RETURNED
from ._records import TASK as TASK
