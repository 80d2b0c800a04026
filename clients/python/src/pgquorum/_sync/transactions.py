# `npm run generate` makes this file from _async/transactions.py.
"""Transactions, and what may be repeated in them.

Invariant: a function runs again only if the earlier attempt is known never to commit. That is so before its commit is
sent, and after a commit has answered `transaction_aborted`. An operation is never sent twice.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from time import monotonic
from typing import Any, Self, TypeVar, Unpack
from uuid import UUID

from .. import types as api
from .._error import is_busy, is_in_doubt
from .._request import UNSET, CommitOptions, Unset, new_key
from .._runtime import Lock, sleep
from .._settings import pause_seconds
from ..errors import InvalidRequest, PgquorumError, TransactionAborted, UnexpectedAnswer, WriteOutcomeUnknown
from .calls import TransactionsCalls
from .transport import Transport

T = TypeVar("T")

# Longer than the failure of a node takes, and than a dead client keeps its locks by default.
RETRY_FOR_MS = 40_000
ROLLBACK_MS = 2000


def _is_temporary(error: BaseException | None) -> bool:
    return isinstance(error, TransactionAborted) or is_busy(error) or is_in_doubt(error)


def _stronger_doubt(doubt: PgquorumError | None, error: PgquorumError) -> PgquorumError:
    """An error that says that the transaction is committed is never replaced."""
    return doubt if doubt is not None and doubt.body.get("committed") else error


class _Attempts:
    """Counts attempts and their time. Each gateway gets one, even if a silent one has used up the time."""

    def __init__(self, transport: Transport, retry_for_ms: float, retries: int | None = None) -> None:
        self._gateways = len(transport.settings.gateways)
        self._end = monotonic() + retry_for_ms / 1000
        self._retries = retries
        self._count = 0

    def pause(self, error: BaseException | None) -> bool:
        """Waits before the next attempt. Returns False if there is none."""
        asked = error.retry_after_ms / 1000 if isinstance(error, PgquorumError) else 0
        seconds = max(pause_seconds(self._count - 2, 1), asked)
        is_late = monotonic() + seconds > self._end and self._count + 1 >= self._gateways
        if self._count == self._retries or is_late:
            return False
        self._count += 1
        sleep(seconds)
        return True


class Transactions(TransactionsCalls):
    def run(
        self,
        operations: Sequence[api.OperationFields],
        *,
        retry_for_ms: float = RETRY_FOR_MS,
        **options: Unpack[CommitOptions],
    ) -> api.TransactionResults:
        """Runs the operations and commits, in one request. It is retried with an idempotency key."""
        options["idempotency_key"] = options.get("idempotency_key") or new_key()
        calls = TransactionsCalls(self._transport.changed(retries=0))
        attempts = _Attempts(self._transport, retry_for_ms, self._transport.settings.retries)
        doubt: PgquorumError | None = None
        while True:
            try:
                return calls._run(operations, **options)
            except PgquorumError as error:
                if not _is_temporary(error):
                    raise
                if is_in_doubt(error):
                    doubt = _stronger_doubt(doubt, error)
                if not attempts.pause(error):
                    # A later refusal does not end the doubt about a commit.
                    raise doubt or error


class Transaction:
    """A transaction for one `with` block. If an operation fails, it is rolled back, even if the error is caught."""

    id: str
    committed: api.CommittedTransaction
    """The answer to the commit, after the block. It has the tokens for reads."""

    def __init__(self, transport: Transport, retry_for_ms: float, options: CommitOptions) -> None:
        self._transport = transport
        self._calls = TransactionsCalls(transport.changed(retries=0))
        self._retry_for_ms = retry_for_ms
        self._options = options
        self._turn = Lock()
        self._is_used = False
        self._is_open = False
        self._unfinished = 0
        self._failure: BaseException | None = None
        self._may_retry = False

    def __enter__(self) -> Self:
        if self._is_used:
            raise InvalidRequest("a transaction serves one `with` block: make a new one")
        self._is_used = True
        options = self._options
        try:
            # A transaction whose id was lost has done nothing, and ends by its time limit.
            calls = TransactionsCalls(self._transport)
            begun = calls.begin(consistency=options.get("consistency"), timeout_ms=options.get("timeout_ms"))
        except PgquorumError as error:
            self._may_retry = _is_temporary(error)
            raise
        self.id = begun["id"]
        self._is_open = True
        return self

    def __exit__(self, kind: object, error: BaseException | None, trace: object) -> None:
        self._is_open = False
        if error is None and self._unfinished > 0:
            self._failure = self._failure or InvalidRequest("an operation has not finished; nothing was written")
        if error is None and self._failure is None:
            self.committed = self._commit()
            return
        # Only failures of this transaction count. The block may raise errors of other calls, or be interrupted.
        self._may_retry = _is_temporary(self._failure)
        failure = self._failure = self._failure or error
        self._abandon()
        if error is None and failure is not None:
            raise failure

    def upsert(self, collection: str, vectors: Sequence[api.VectorItem]) -> api.OperationResult:
        return self._execute("upsert", collection, vectors=vectors)

    def patch(
        self,
        collection: str,
        id: api.Id,
        *,
        metadata: api.Metadata | None = None,
        embedding: api.EmbeddingInput | None | Unset = UNSET,
        crdt: Mapping[str, api.CrdtOperation] | None = None,
        if_match: str | None = None,
    ) -> api.OperationResult:
        """`metadata` is a JSON merge patch."""
        patch = {"metadata": metadata, "embedding": embedding, "crdt": crdt}
        return self._execute("patch", collection, id=id, if_match=if_match, **patch)

    def delete(self, collection: str, ids: api.Id | Sequence[api.Id]) -> api.OperationResult:
        """Ids without a row are skipped."""
        return self._execute("delete", collection, ids=[ids] if isinstance(ids, str | int | UUID) else ids)

    def delete_where(
        self, collection: str, filter: Mapping[str, Any] | None = None, *, all: bool | None = None
    ) -> api.OperationResult:
        return self._execute("delete", collection, filter=filter, all=all)

    def get(self, collection: str, id: api.Id, *, for_update: bool = False) -> api.TransactionVector | None:
        """`for_update` locks the id until the transaction ends, also if it has no row."""
        found = self.get_all(collection, [id], for_update=for_update)
        return found[0] if found else None

    def get_all(
        self, collection: str, ids: Sequence[api.Id], *, for_update: bool = False
    ) -> Sequence[api.TransactionVector]:
        """Ids without a row are left out."""
        return (self._execute("get", collection, ids=ids, for_update=for_update)).get("vectors", [])

    def check(
        self,
        collection: str,
        id: api.Id,
        *,
        exists: bool | None = None,
        if_match: str | None = None,
        filter: Mapping[str, Any] | Unset = UNSET,
    ) -> api.OperationResult:
        """Locks the id, and fails unless the condition holds. `if_match` and `filter` imply that the row exists."""
        return self._execute("check", collection, id=id, exists=exists, if_match=if_match, filter=filter)

    def _execute(self, op: Any, collection: str, **fields: Any) -> api.OperationResult:
        """Runs the operations in the order of the calls, and none after a failure."""
        if not self._is_open:
            raise InvalidRequest("the transaction is not open: use it within its `with` block")
        self._unfinished += 1
        try:
            with self._turn:
                if self._failure is not None:
                    raise self._failure
                return self._calls.execute(self.id, op, collection, **fields)
        except Exception as error:
            self._failure = self._failure or error
            raise
        except BaseException:
            self._failure = self._failure or InvalidRequest("an operation was interrupted; nothing was written")
            raise
        finally:
            self._unfinished -= 1

    def _commit(self) -> api.CommittedTransaction:
        """Repeats the commit until it has an outcome. `retries` does not limit that."""
        attempts = _Attempts(self._transport, self._retry_for_ms)
        options: CommitOptions = {**self._options, "timeout_ms": None}
        doubt: PgquorumError | None = None
        while True:
            try:
                return self._calls.commit(self.id, **options)
            except PgquorumError as failure:
                error = failure
            is_garbled = isinstance(error, UnexpectedAnswer) and error.status == 0
            is_doubt = is_in_doubt(error) or error.status == 500 or is_garbled
            if is_doubt:
                doubt = _stronger_doubt(doubt, error)
            if not (is_doubt or is_busy(error)) or not attempts.pause(error):
                break
        if error.body.get("committed"):
            raise error
        if doubt is not None and doubt.body.get("committed"):
            raise doubt
        if isinstance(error, TransactionAborted):
            self._may_retry = True
            raise error
        if doubt is None:
            self._abandon()
            raise error
        detail = f"transaction {self.id} may have committed; repeat the commit to learn its outcome"
        raise WriteOutcomeUnknown(detail, body={"transaction": self.id}) from error

    def _abandon(self) -> None:
        # The caller gets the error that led here. If the rollback fails, the time limit ends the transaction.
        with suppress(PgquorumError):
            TransactionsCalls(self._transport.changed(deadline_ms=ROLLBACK_MS, retries=1)).rollback(self.id)


def run_function(
    transport: Transport,
    work: Callable[[Transaction], T],
    retry_for_ms: float,
    options: CommitOptions,
) -> T:
    attempts = _Attempts(transport, retry_for_ms, transport.settings.retries)
    while True:
        transaction = Transaction(transport, retry_for_ms, options)
        try:
            with transaction:
                value = work(transaction)
            return value
        except Exception as error:
            if not transaction._may_retry or not attempts.pause(error):
                raise
