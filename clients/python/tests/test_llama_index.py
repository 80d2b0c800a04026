import pytest
from llama_index.core import Document, MockEmbedding, QueryBundle, StorageContext, VectorStoreIndex
from llama_index.core.node_parser import TokenTextSplitter
from llama_index.core.schema import NodeRelationship, RelatedNodeInfo, TextNode
from llama_index.core.vector_stores import MetadataFilter, MetadataFilters, VectorStoreQuery
from llama_index.core.vector_stores.utils import build_metadata_filter_fn

from pgquorum.llama_index import PgquorumVectorStore


def node(id, text, embedding, document, **metadata):
    source = {NodeRelationship.SOURCE: RelatedNodeInfo(node_id=document)}
    return TextNode(id_=id, text=text, embedding=embedding, metadata=metadata, relationships=source)


NODES = [
    node("a", "The pole is cold.", [0, 1], "one", year=2020, lang="en", tags=["red", "blue"]),
    node("b", "The wind is strong.", [0.5, 1], "one", year=2022, lang="de", tags=["blue"]),
    node("c", "The passage is open.", [1, 1], "two", year=2024, lang="", tags=[]),
    node("d", "Zebras are running.", [1, 0], "three"),
]


class Awaited:
    """Gives the synchronous methods of a store the names of the asynchronous ones."""

    def __init__(self, store):
        self._store = store

    def __getattr__(self, name):
        async def call(*args, **options):
            return getattr(self._store, "add" if name == "async_add" else name[1:])(*args, **options)

        return call


@pytest.fixture
def store(direct):
    store = PgquorumVectorStore("llama", client=direct, text_search="english")
    store.add(NODES)
    yield store
    store.clear()


@pytest.fixture(params=["sync", "async"])
def either(request, store):
    return Awaited(store) if request.param == "sync" else store


def ids(nodes):
    return "".join(one.node_id for one in nodes)


def where(key, operator, value):
    return MetadataFilter(key=key, operator=operator, value=value)


def only(*filters, condition="and"):
    return MetadataFilters(filters=list(filters), condition=condition)


def near_north(**options):
    return VectorStoreQuery(**{"query_embedding": [0, 1], "similarity_top_k": 4, **options})


async def test_nodes_come_back_as_they_were(either):
    assert await either.aget_nodes(["b", "missing", "a"]) == [NODES[1], NODES[0]]
    assert await either.aget_nodes() == NODES
    found = await either.aquery(near_north(similarity_top_k=2))
    assert found.ids == ["a", "b"]
    assert found.similarities == pytest.approx([1, 0.894], abs=0.001)
    assert [(one.text, one.metadata, one.ref_doc_id) for one in found.nodes] == [
        (one.text, one.metadata, "one") for one in NODES[:2]
    ]


def test_filters_pass_the_same_nodes_as_in_llama_index_itself(store):
    conditions = [
        *(where("year", operator, 2022) for operator in ["==", "!=", ">", ">=", "<", "<="]),
        *(where("lang", operator, ["en", "fr"]) for operator in ["in", "nin"]),
        *(where("tags", operator, ["red", "blue"]) for operator in ["any", "all"]),
        where("tags", "contains", "red"),
        *(where(key, "is_empty", None) for key in ["lang", "tags"]),
    ]
    pair = [where("year", ">", 2020), where("tags", "contains", "blue")]
    metadata = {one.node_id: one.metadata for one in NODES}
    for filters in [*map(only, conditions), *(only(*pair, condition=one) for one in ["and", "or", "not"])]:
        expected = list(filter(build_metadata_filter_fn(metadata.get, filters), metadata))
        assert 0 < len(expected) < len(NODES)
        assert store.query(near_north(filters=filters)).ids == expected, filters
    nested = only(only(*pair), where("year", "==", 2024), condition="or")
    assert store.query(near_north(filters=nested)).ids == ["b", "c"]
    assert store.query(near_north(node_ids=["a", "c", "d"], doc_ids=["one", "two"])).ids == ["a", "c"]
    for query in [near_north(filters=only(where("lang", "text_match", "e"))), near_north(mode="svm")]:
        with pytest.raises(ValueError, match="pgquorum has no"):
            store.query(query)


async def test_deletes_by_document_by_id_and_by_filter(either):
    await either.adelete_nodes()
    await either.adelete_nodes([], only(where("year", ">", 0)))
    await either.adelete("one")
    assert ids(await either.aget_nodes()) == "cd"
    await either.async_add(NODES)
    await either.adelete_nodes(["a", "b"], only(where("year", ">", 2020)))
    await either.adelete_nodes(["d"])
    assert ids(await either.aget_nodes()) == "ac"
    assert ids(await either.aget_nodes(filters=only(where("lang", "==", "en")))) == "a"
    await either.aclear()
    assert await either.aget_nodes() == []


async def test_a_retriever_searches_by_vector_by_text_or_by_both(store):
    index = VectorStoreIndex.from_vector_store(store, embed_model=MockEmbedding(embed_dim=2))
    question = QueryBundle("Does a zebra run?", embedding=[0, 1])
    for mode, alpha, expected in [
        ("default", None, "ab"),
        ("text_search", None, "d"),
        ("hybrid", None, "da"),
        ("hybrid", 1, "ab"),
    ]:
        retriever = index.as_retriever(vector_store_query_mode=mode, alpha=alpha, similarity_top_k=2)
        assert ids(retriever.retrieve(question)) == ids(await retriever.aretrieve(question)) == expected


async def test_a_cutoff_means_the_same_in_a_hybrid_search(store):
    index = VectorStoreIndex.from_vector_store(store, embed_model=MockEmbedding(embed_dim=2))
    question = QueryBundle("Does a zebra run?", embedding=[0, 1])
    scores = {one.node_id: one.score for one in index.as_retriever(similarity_top_k=4).retrieve(question)}
    hybrid = index.as_retriever(vector_store_query_mode="hybrid", similarity_top_k=4)
    for found in [hybrid.retrieve(question), await hybrid.aretrieve(question)]:
        assert {one.node_id: one.score for one in found} == scores


def test_an_index_writes_replaces_and_deletes_documents(store):
    store.clear()
    index = VectorStoreIndex.from_documents(
        [Document(id_="long", text="one two three four five six"), Document(id_="short", text="seven")],
        storage_context=StorageContext.from_defaults(vector_store=store),
        embed_model=MockEmbedding(embed_dim=2),
        transformations=[TokenTextSplitter(chunk_size=5, chunk_overlap=0, tokenizer=str.split)],
    )
    assert sorted(one.ref_doc_id for one in store.get_nodes()) == ["long", "long", "short"]
    index.update_ref_doc(Document(id_="long", text="eight"))
    index.delete_ref_doc("short")
    assert [one.text for one in index.as_retriever().retrieve("anything")] == ["eight"]
