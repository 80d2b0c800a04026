"""An agent's memory: the pgvector store of mem0, with given vectors. It knows nothing of pgquorum."""

import os
import tempfile
import uuid

os.environ["MEM0_TELEMETRY"] = "false"
os.environ["MEM0_DIR"] = tempfile.mkdtemp()
from mem0.vector_stores.pgvector import PGVector

table = "memories"


def opened(url: str) -> PGVector:
    connection = url.replace("postgresql+psycopg://", "postgresql://")
    return PGVector(
        dbname=None,
        user=None,
        password=None,
        host=None,
        port=None,
        collection_name=table,
        embedding_model_dims=3,
        diskann=False,
        hnsw=True,
        connection_string=connection,
    )


def identity(turn: str, at: int) -> str:
    return str(uuid.uuid5(uuid.NAMESPACE_URL, f"{turn}/{at}"))


def remember(url: str, turn: str) -> list:
    store = opened(url)
    payloads = [{"data": f"{turn} {at}", "user_id": "alice" if at % 2 else "bob"} for at in range(20)]
    vectors = [[float(at), float(len(turn)), 1.0] for at in range(20)]
    store.insert(vectors, payloads, [identity(turn, at) for at in range(20)])
    store.update(identity(turn, 3), vector=[3.0, 3.0, 3.0], payload={"data": "changed", "user_id": "alice"})
    store.delete(identity(turn, 4))
    return recall(url)


def forget(url: str) -> dict:
    """Drops the table and makes it anew."""
    opened(url).reset()
    return {}


def recall(url: str) -> list:
    found = opened(url).search("", [7.0, 4.0, 1.0], top_k=3, filters={"user_id": "alice"})
    return [[one.payload["data"], round(one.score, 6)] for one in found]
