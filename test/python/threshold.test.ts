/**
 * Tests the score threshold of the LangChain store. This needs few packages, so it is quick. package.test.ts runs
 * all tests of the stores.
 */
import { readFileSync } from 'node:fs';
import { join } from 'node:path';
import { expect, test } from '@jest/globals';
import { projectRoot } from '#core/platform/config/project-root.ts';
import { run } from '#local-cluster/process.ts';
import { pythonWith } from '#testing/python-packages.ts';
import { freshGateway } from '../harness/cluster.ts';

const source = join(projectRoot, 'clients/python');
const pinned = readFileSync(join(source, 'tests/requirements.txt'), 'utf8').split('\n');
const tools = await pythonWith(
  'langchain',
  pinned.filter((line) => /^(langchain-core|httpx|numpy)==/.test(line)),
);
if (tools.kind === 'unavailable') process.stderr.write(`skipped: LangChain (${tools.reason})\n`);

const program = `
from langchain_core.embeddings import Embeddings
from pgquorum.langchain import PgquorumVectorStore

class Compass(Embeddings):
    def embed_query(self, text):
        return [0, 1] if "north" in text else [1, 0]

    def embed_documents(self, texts):
        return [self.embed_query(text) for text in texts]

store = PgquorumVectorStore.from_texts(["north pole"], Compass(), collection="compass", text_search="english")
retriever = store.as_retriever(search_type="similarity_score_threshold", search_kwargs={"score_threshold": 0.5})
print([len(retriever.invoke(query)) for query in ("northern lights", "east wind")])
`;

(tools.kind === 'available' ? test : test.skip)(
  "LangChain's threshold drops an unrelated document, also with text_search",
  async () => {
    await using cluster = await freshGateway({ count: 1 });
    const env = {
      ...process.env,
      PYTHONPATH: join(source, 'src'),
      PYTHONDONTWRITEBYTECODE: '1',
      PGQUORUM_URL: `http://127.0.0.1:${cluster.gateway.httpPort}`,
    };
    const python = tools.kind === 'available' ? tools.python : '';
    expect(await run(python, ['-c', program], { env })).toMatchObject({ code: 0, stdout: '[1, 0]\n' });
  },
);
