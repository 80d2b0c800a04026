"""The methods for vectors that calls.py does not have: deletes, and whole collections as lines or as arrays."""

from __future__ import annotations

from collections.abc import AsyncGenerator, AsyncIterator, Iterator, Mapping, Sequence, Sized
from contextlib import aclosing
from time import monotonic
from typing import Any, Literal, Unpack, cast

import numpy as np

from .. import types as api
from .._embeddings import SupportsArray, converted, received, sent
from .._error import error_of, is_busy, is_in_doubt, items_failed
from .._progress import Progress, Reporter
from .._request import Request, WriteOptions, json_bytes, new_key, parsed
from .._results import Arrays, Deleted
from .._runtime import AsyncItems, async_each, async_sleep
from .._settings import pause_seconds
from ..errors import ConnectionFailed, InvalidRequest, ItemsFailed, PgquorumError, VectorNotFound
from .calls import AsyncVectorsCalls

PART_LINES = 4000
PART_BYTES = 8 * 1024 * 1024
# The database may have to build an index while it writes a part, or read many rows that do not pass a filter.
LINES_WAIT_MS = 300_000


class AsyncVectors(AsyncVectorsCalls):
    async def delete_all(self, collection: str, ids: Sequence[api.Id], **options: Unpack[WriteOptions]) -> Deleted:
        """Deletes the vectors with these ids. An id without a row is no error."""
        try:
            answer = cast(Mapping[str, Any], await self._delete_all(collection, ids=ids, **options))
        except (ItemsFailed, VectorNotFound) as error:
            answer = error.body
        results = answer["results"]
        if failed := [one for one in results if "error" in one and one["error"]["code"] != VectorNotFound.code]:
            raise items_failed(failed, len(failed), answer)
        return {"count": sum("error" not in one for one in results), "results": results, "token": answer.get("token")}

    async def delete_where(
        self,
        collection: str,
        filter: Mapping[str, Any] | None = None,
        *,
        all: bool | None = None,
        **options: Unpack[WriteOptions],
    ) -> api.ChangedRows | api.StartedJob:
        """Deletes the rows that pass a filter. If they are many, the answer is a job: see `jobs.wait`.

        Args:
            all: Allows a filter that is missing or empty, and so means all rows.
        """
        answer = await self._delete_all(collection, filter=filter, all=all, **options)
        return cast(api.ChangedRows | api.StartedJob, answer)

    async def upload(
        self,
        collection: str,
        ids: Sequence[api.Id] | SupportsArray,
        embeddings: Sequence[api.EmbeddingInput] | SupportsArray,
        metadata: Sequence[Mapping[str, Any]] | None = None,
        *,
        progress: Progress[api.ImportReport] = False,
        from_: int = 0,
        **options: Unpack[WriteOptions],
    ) -> api.ImportReport:
        """Writes a matrix of any size, with an id and metadata for each of its rows. See `import_` for the rest."""
        keys = np.asarray(ids).tolist() if hasattr(ids, "__array__") else ids
        rows = np.asarray(embeddings) if hasattr(embeddings, "__array__") else embeddings
        columns: dict[str, Any] = {"id": keys, "embedding": rows}
        if metadata is not None:
            columns["metadata"] = metadata
        if len({len(column) for column in columns.values()}) > 1:
            lengths = ", ".join(f"{name} has {len(column)}" for name, column in columns.items())
            raise InvalidRequest(f"the columns differ in length: {lengths}; nothing was sent")
        return await self.import_(collection, _Rows(columns), progress=progress, from_=from_, **options)

    async def import_(
        self,
        collection: str,
        items: AsyncItems[api.ImportItem | api.ExportedVector],
        *,
        progress: Progress[api.ImportReport] = False,
        from_: int = 0,
        **options: Unpack[WriteOptions],
    ) -> api.ImportReport:
        """Writes any number of items, in parts that are repeated safely. The `token` of the result covers them all.

        If items are refused, it writes the others, and then raises `ItemsFailed`.

        Args:
            progress: True draws a bar. A function gets a report after each part.
            from_: Skips this number of items. To continue an import after a restart of your program, pass the `line` of
                its last report, and the same `idempotency_key`.
        """
        if options.get("idempotency_key") is None:
            options = {**options, "idempotency_key": new_key(), "is_retry": False}
        if from_ > 0:
            options["is_retry"] = True
        began = monotonic()
        total: api.ImportReport = {"line": from_, "written": 0, "failed": 0, "rate": 0, "done": False}
        errors: list[Any] = []
        parts = 0
        with Reporter(progress, collection, len(items) if isinstance(items, Sized) else None, from_) as reporter:
            async for lines in _parts(items, from_):
                before = total["line"]
                reports = await self._import_part(collection, b"".join(lines), before, options)
                last = reports[-1]
                errors += [{**one, "line": before + one["line"]} for each in reports for one in each.get("errors", ())]
                parts += 1
                total["line"] += len(lines)
                total["written"] += last["written"]
                total["failed"] += last["failed"]
                if "truncated" in last:
                    total["truncated"] = total.get("truncated", 0) + last["truncated"]
                total["rate"] = round(total["written"] / (monotonic() - began))
                reporter.report(total.copy(), total["line"])
        # The token of a part only covers that part. An empty part gets one for everything that was written before it.
        if parts != 1 or from_ > 0:
            last = (await self._import_part(collection, b"", total["line"], options))[-1]
        total["done"] = True
        total["token"] = last.get("token")
        if total["failed"] > 0:
            raise items_failed(errors, total["failed"], {**total, "errors": errors})
        return total

    async def _import_part(self, collection: str, lines: bytes, before: int, options: WriteOptions) -> Sequence[Any]:
        request = Request(
            "POST",
            "/v1/collections/{collection}/import",
            params={"collection": collection},
            query={
                "consistency": options.get("consistency"),
                "copies": options.get("copies"),
                "zones": options.get("zones"),
                "timeoutMs": options.get("timeout_ms"),
                "onTimeout": options.get("on_timeout"),
                "coordinator": options.get("coordinator"),
            },
            headers={
                "Idempotency-Key": f"{options['idempotency_key']}/{before}",
                "Idempotency-Retry": options.get("is_retry"),
                "Lease": options.get("lease"),
            },
            lines=lines,
            waits_ms=LINES_WAIT_MS,
        )
        return [parsed(line) for line in (await self._transport.send(request, _check_done)).splitlines()]

    async def export(
        self,
        collection: str,
        *,
        filter: Mapping[str, Any] | None = None,
        after: str | None = None,
        include: Sequence[Literal["version", "crdt", "columns"]] = (),
        token: str | None = None,
    ) -> AsyncGenerator[api.ExportedVector, None]:
        """All vectors that pass the filter, each once. If the connection breaks, the export continues by itself.

        Args:
            after: Starts after the vector with this id.
            token: The token of a write or an import. The export has everything that it covers.
        """
        query = {
            "filter": None if filter is None else json_bytes(filter).decode(),
            "include": ",".join(include) or None,
            "token": token,
            "embedding": "base64",
        }
        params = {"collection": collection}
        failures = 0
        while True:
            request = Request(
                "GET", "/v1/collections/{collection}/export", params=params, query={**query, "after": after}
            )
            try:
                async with aclosing(self._transport.lines(request, LINES_WAIT_MS / 1000)) as lines:
                    async for line in lines:
                        row = parsed(line)
                        if "export" in row:
                            if row["export"]["complete"]:
                                return
                            raise error_of(row["export"]["error"])
                        after, failures = row["id"], 0
                        yield converted(row, ["embedding"], received)
                raise ConnectionFailed("the connection was lost before the end of the export")
            except PgquorumError as error:
                is_over = failures >= self._transport.retries + len(self._transport.settings.gateways) - 1
                if is_over or not (is_in_doubt(error) or is_busy(error)):
                    raise
            await async_sleep(pause_seconds(failures))
            failures += 1

    async def download(
        self,
        collection: str,
        *,
        filter: Mapping[str, Any] | None = None,
        token: str | None = None,
        progress: Progress[api.ExportedVector] = False,
    ) -> Arrays:
        """The rows that pass the filter and have an embedding, with the embeddings as one matrix of float32 or bool."""
        ids, rows, metadata = [], [], []
        with Reporter(progress, collection) as reporter:
            async with aclosing(self.export(collection, filter=filter, token=token)) as vectors:
                async for vector in vectors:
                    embedding = vector["embedding"]
                    if embedding is None:
                        continue
                    if isinstance(embedding, dict):
                        raise InvalidRequest(f"collection {collection} has sparse vectors: read them with export")
                    ids.append(vector["id"])
                    rows.append(np.array(list(embedding)) == "1" if isinstance(embedding, str) else embedding)
                    metadata.append(dict(vector.get("metadata") or {}))
                    reporter.report(vector, len(ids))
        return Arrays(ids, np.stack(rows) if rows else np.empty((0, 0), np.float32), metadata)


class _Rows:
    """Columns as items, which are made one by one. Their number is the end of the progress bar."""

    def __init__(self, columns: Mapping[str, Any]) -> None:
        self._columns = columns

    def __len__(self) -> int:
        return len(self._columns["id"])

    def __iter__(self) -> Iterator[api.ImportItem]:
        for values in zip(*self._columns.values()):
            item = dict(zip(self._columns, values))
            if isinstance(item["id"], int | np.integer):
                item["id"] = str(item["id"])
            yield cast(api.ImportItem, item)


async def _parts(items: AsyncItems[Any], skipped: int) -> AsyncIterator[list[bytes]]:
    """The parts depend only on the items. So an import that continues after a part sends the same ones again."""
    lines: list[bytes] = []
    size = 0
    async for item in async_each(items):
        if skipped > 0:
            skipped -= 1
            continue
        lines.append(json_bytes(converted(item, ["embedding"], sent)) + b"\n")
        size += len(lines[-1])
        if len(lines) == PART_LINES or size >= PART_BYTES:
            yield lines
            lines, size = [], 0
    if lines:
        yield lines


def _check_done(text: bytes) -> None:
    """The status was sent before anything was written. So only the last line says whether the part has succeeded."""
    last = parsed(text.splitlines()[-1]) if text.endswith(b"\n") else {}
    if "error" in last:
        raise error_of(last["error"])
    if not last.get("done"):
        raise ConnectionFailed("the connection was lost before the end of the answer")
