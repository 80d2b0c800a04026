"""The client for pgquorum: multi-master pgvector over stock PostgreSQL."""

from pkgutil import extend_path

from . import errors, types
from ._async.client import AsyncClient
from ._async.leases import AsyncLease
from ._async.transactions import AsyncTransaction
from ._error import PgquorumError
from ._request import UNSET
from ._results import Arrays, Change, ChangedTransaction, Clear, ClusterEvent, Deleted, Readiness
from ._sync.client import Client
from ._sync.leases import Lease
from ._sync.transactions import Transaction

# What protoc generates from the .proto files is named `pgquorum.v1`. This package must not hide it.
__path__ = extend_path(__path__, __name__)

__all__ = [
    "UNSET",
    "Arrays",
    "AsyncClient",
    "AsyncLease",
    "AsyncTransaction",
    "Change",
    "ChangedTransaction",
    "Clear",
    "Client",
    "ClusterEvent",
    "Deleted",
    "Lease",
    "PgquorumError",
    "Readiness",
    "Transaction",
    "errors",
    "types",
]
