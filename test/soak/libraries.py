"""Uses a library as its manual says: libraries.py <library> <step>. Nothing here knows of pgquorum."""

import os
import sys

url = os.environ["DATABASE_URL"]
texts = [f"text {number}" for number in range(20)]


def embed(text: str) -> list[float]:
    return [float(text.split()[-1]), 10.0, 1.0]


def mem0(step: str) -> None:
    os.environ.update(MEM0_TELEMETRY="false", MEM0_DIR=os.getcwd())
    from mem0 import Memory

    store = {"connection_string": url, "embedding_model_dims": 8, "hnsw": True}
    memory = Memory.from_config(
        {
            "vector_store": {"provider": "pgvector", "config": store},
            "embedder": {"provider": "openai", "config": {"model": "first-8"}},
        }
    )

    def search(text: str) -> list:
        return memory.search(text, filters={"user_id": "ada"})["results"]

    if step == "create":
        for text in texts:
            memory.add(text, user_id="ada", infer=False)
    elif step == "alter":
        assert search("text 7")[0]["memory"] == "text 7"
        memory.reset()
        memory.add("text 99", user_id="ada", infer=False)
    else:
        assert [found["memory"] for found in search("text 99")] == ["text 99"]
        memory.vector_store.delete_col()


def vecs(step: str) -> None:
    from vecs import IndexMeasure, create_client

    with create_client(url.replace("postgresql:", "postgresql+psycopg2:")) as client:
        docs = client.get_or_create_collection("docs", dimension=3)
        if step == "create":
            docs.upsert([(text, embed(text), {}) for text in texts])
            docs.create_index()
        elif step == "alter":
            assert docs.query(embed("text 7"), limit=1) == ["text 7"]
            docs.create_index(measure=IndexMeasure.l2_distance, replace=True)
            docs.upsert([("text 99", embed("text 99"), {})])
        else:
            assert docs.is_indexed_for_measure(IndexMeasure.l2_distance)
            assert docs.query(embed("text 99"), limit=1, measure="l2_distance") == ["text 99"]
            client.delete_collection("docs")


def llamaindex(step: str) -> None:
    from llama_index.core.schema import TextNode
    from llama_index.core.vector_stores import VectorStoreQuery
    from llama_index.vector_stores.postgres import PGVectorStore

    hnsw = {"hnsw_m": 16, "hnsw_ef_construction": 64, "hnsw_ef_search": 40}
    store = PGVectorStore(
        connection_string=url.replace("postgresql:", "postgresql+psycopg2:"),
        async_connection_string=url.replace("postgresql:", "postgresql+asyncpg:"),
        table_name="docs",
        schema_name="public",
        embed_dim=3,
        hybrid_search=True,
        hnsw_kwargs=None if step == "create" else hnsw,
        # By default, it only logs a schema change that fails.
        initialization_fail_on_error=True,
    )

    def nearest(text: str) -> str:
        return store.query(VectorStoreQuery(query_embedding=embed(text))).nodes[0].text

    if step == "create":
        store.add([TextNode(text=text, embedding=embed(text)) for text in texts])
    elif step == "alter":
        assert nearest("text 7") == "text 7"
        store.add([TextNode(text="text 99", embedding=embed("text 99"))])
    else:
        assert [nearest("text 0"), nearest("text 99")] == ["text 0", "text 99"]
        store.clear()


def langgraph(step: str) -> None:
    from operator import add
    from typing import Annotated, TypedDict

    from langgraph.checkpoint.postgres import PostgresSaver
    from langgraph.graph import START, StateGraph
    from langgraph.store.postgres import PostgresStore

    class State(TypedDict):
        steps: Annotated[list, add]

    index = {"dims": 3, "embed": lambda batch: [embed(text) for text in batch], "fields": ["text"]}
    with (
        PostgresSaver.from_conn_string(url) as saver,
        PostgresStore.from_conn_string(url, index=None if step == "create" else index) as store,
    ):
        # These run the migrations that are due: they create and alter tables, and build indexes concurrently.
        saver.setup()
        store.setup()
        builder = StateGraph(State).add_node("note", lambda _: {"steps": [step]}).add_edge(START, "note")
        graph = builder.compile(checkpointer=saver, store=store)
        state = graph.invoke({"steps": []}, {"configurable": {"thread_id": "ada"}})
        if step == "drop":
            assert state["steps"] == ["create", "alter", "drop"]
            assert store.search(("ada",), query="text 7", limit=1)[0].key == "text 7"
            saver.delete_thread("ada")
        else:
            for text in texts:
                store.put(("ada",), text, {"text": text})


globals()[sys.argv[1]](sys.argv[2])
