"""LangChain's older store. It creates its tables, and a row for each named collection that it does not find."""

from langchain_core.embeddings import DeterministicFakeEmbedding
from langchain_postgres import PGVector


def opened(url: str, name: str) -> PGVector:
    return PGVector(DeterministicFakeEmbedding(size=8), connection=url, collection_name=name, create_extension=False)


def add(url: str, name: str, text: str) -> list:
    return opened(url, name).add_texts([text])


def search(url: str, name: str) -> list:
    return sorted(document.page_content for document in opened(url, name).similarity_search("any", k=9))
