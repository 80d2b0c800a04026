"""The method for documents that calls.py does not have."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Literal

from .. import types as api
from .._request import Fence
from ..errors import DeadlineExceeded
from .calls import AsyncDocumentsCalls


class AsyncDocuments(AsyncDocumentsCalls):
    async def put(
        self,
        collection: str,
        source: str,
        text: str,
        *,
        format: Literal["markdown", "text"] | None = None,
        title: str | None = None,
        metadata: Mapping[str, Any] | None = None,
        passage_tokens: int | None = None,
        consistency: api.Consistency | None = None,
        copies: int | None = None,
        zones: int | None = None,
        timeout_ms: int | None = None,
        on_timeout: Literal["fail", "degrade"] | None = None,
        coordinator: Literal["primary", "nearest"] | None = None,
        lease: Fence | None = None,
    ) -> api.WrittenDocument:
        """Splits a text into passages, which replace those of its source. Embeds only what has changed.

        Repeats the request until the document is done. If it raises an error, the next call continues the work.

        Args:
            source: The name of the document, such as its path or its URL.
            text: An empty text removes the passages.
            format: Default: `markdown`. In both formats, a form feed begins a new page.
            metadata: Each passage gets these fields.
            timeout_ms: Applies to each request.
        """
        # Texts from PDFs may have unpaired surrogates, which UTF-8 cannot encode.
        text = text.encode("utf-16", "surrogatepass").decode("utf-16", "replace")
        total: api.WrittenDocument | None = None
        while total is None or not total["done"]:
            if total is not None and total["written"] > 2 * total["passages"]:
                raise DeadlineExceeded(f"another writer keeps changing the passages of {source}")
            answer = await self._put(
                collection,
                source,
                text,
                format=format,
                title=title,
                metadata=metadata,
                passage_tokens=passage_tokens,
                consistency=consistency,
                copies=copies,
                zones=zones,
                timeout_ms=timeout_ms,
                on_timeout=on_timeout,
                coordinator=coordinator,
                lease=lease,
            )
            if total is not None:
                answer["written"] += total["written"]
                answer["embedded"] += total["embedded"]
                # A token covers the writes of only one request.
                answer["token"] = None
            total = answer
        return total
