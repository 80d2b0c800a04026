/** Searches by an existing row, by a vector or by text. The search is stored in the route, so a link repeats it. */
import { ScanSearch, Search as SearchIcon } from 'lucide-preact';
import type {
  CallOptions,
  Collection,
  CollectionDefinition,
  Embedding,
  SearchRequest,
} from '#client/index.ts';
import { Button, Checkbox, Field, Segments, Select } from '../../parts/controls.tsx';
import { Empty, ErrorNotice, Loaded, Notice } from '../../parts/feedback.tsx';
import { Card } from '../../parts/layout.tsx';
import { useLoad } from '../../state/load.ts';
import { setQuery, useRoute } from '../../state/route.ts';
import { client } from '../../state/session.ts';
import { useDraft } from './form.ts';
import { Found, type Answer } from './matches.tsx';
import { exampleVector, readEmbedding, readFilter, textSourceOf } from './values.ts';

interface Query {
  readonly by: string;
  readonly q: string;
  readonly k: string;
  /** Empty for the gateway's default. */
  readonly recall: string;
  readonly filter: string;
  /** `words` or `meaning`. Empty for both. */
  readonly only: string;
  /** The name of a reranker. Empty for none. */
  readonly rerank: string;
}

const textWeights: Readonly<Record<string, number>> = { meaning: 0, words: 1 };

const isHybrid = ({ embedder, textSearch }: CollectionDefinition): boolean =>
  embedder !== undefined && textSearch !== undefined;

async function run(
  { name, definition }: Collection,
  { by, q, k, recall, filter, only, rerank }: Query,
  options: CallOptions,
): Promise<Answer> {
  const embedding = by === 'vector' ? (readEmbedding(q, definition) ?? undefined) : undefined;
  // With an embedder, the gateway always returns the text column, so the request need not name it.
  const { column } = definition.embedder ? {} : textSourceOf(definition);
  const request: SearchRequest = {
    ...(by === 'row' ? { id: q } : by === 'text' ? { text: q } : { embedding: embedding as Embedding }),
    textWeight: by === 'text' && isHybrid(definition) ? textWeights[only] : undefined,
    rerank: by === 'text' && rerank !== '' ? { endpoint: rerank } : undefined,
    k: Number(k),
    recall: recall === '' ? undefined : Number(recall),
    filter: readFilter(filter),
    fields: column !== undefined && definition.attached && by === 'text' ? [`$columns.${column}`] : undefined,
  };
  const startedAt = performance.now();
  const answer = await client.vectors.search(name, { ...request, allowPartial: true }, options);
  return { ...answer, request, ms: performance.now() - startedAt };
}

export function Search({ collection }: { readonly collection: Collection }) {
  const usual = collection.definition.embedder ? 'text' : 'row';
  const route = useRoute().query;
  const { by = usual, q = '', k = by === 'text' ? '10' : '50' } = route;
  const { recall = '', filter = '', only = '', rerank = '' } = route;
  const query = { by, q, k, recall, filter, only, rerank };
  const found = useLoad((options) => run(collection, query, options), Object.values(query), {
    when: q !== '',
  });
  const start = async (): Promise<void> => {
    const { items } = await client.vectors.list(collection.name, { limit: 50, include: ['embedding'] });
    const usable = items.filter(({ embedding }) => embedding != null);
    if (usable.length === 0) throw new Error('The first rows have no vectors. Add or import some.');
    const row = usable[Math.floor(Math.random() * usable.length)]!;
    setQuery({ by: 'row', q: row.id });
  };
  const submit = (next: Query): void =>
    JSON.stringify(next) === JSON.stringify(query) ? found.reload() : setQuery({ ...next });
  return (
    <>
      <SearchForm collection={collection} query={query} onSubmit={submit} />
      {q === '' ? (
        <Card>
          <Empty
            icon={ScanSearch}
            title="Find the nearest rows"
            actions={<Button onClick={start}>Start from any row</Button>}
          >
            Ask a question, or start from a vector or a row.
          </Empty>
        </Card>
      ) : (
        <Loaded of={found} lines={8}>
          {(answer) => <Found collection={collection} answer={answer} />}
        </Loaded>
      )}
    </>
  );
}

const ways = [
  { value: 'row', label: 'Like a row' },
  { value: 'vector', label: 'Vector' },
  { value: 'text', label: 'Text' },
];
const counts = ['10', '50', '100', '200'].map((value) => ({ value, label: `${value} matches` }));
const recalls = [
  { value: '0.9', label: 'Recall 0.9' },
  { value: '', label: 'Recall 0.99' },
  { value: '0.999', label: 'Recall 0.999' },
  { value: '1', label: 'Exact' },
];

const sides = [
  { value: '', label: 'Both' },
  { value: 'words', label: 'Words' },
  { value: 'meaning', label: 'Meaning' },
];

interface RerankProps {
  readonly value: string;
  readonly onChange: (name: string) => void;
}

/** Offers the rerankers that have a default model. */
function RerankChoice({ value, onChange }: RerankProps) {
  const { data = [], error, reload } = useLoad((options) => client.collections.rerankers(options), []);
  const offered = data.filter(({ model }) => model !== undefined).map(({ name }) => name);
  // A link may name a reranker that is gone. The user must be able to turn it off.
  const names = [...new Set([...offered, value])].filter(Boolean);
  if (error !== undefined) return <ErrorNotice error={error} onRetry={reload} />;
  if (names.length === 0) return null;
  if (names.length === 1)
    return (
      <Checkbox label="Rerank" checked={value !== ''} onChange={(on) => onChange(on ? names[0]! : '')} />
    );
  const options = [
    { value: '', label: 'No reranking' },
    ...names.map((name) => ({ value: name, label: `Rerank with ${name}` })),
  ];
  return <Select label="Rerank" hideLabel options={options} value={value} onChange={onChange} />;
}

interface FormProps {
  readonly collection: Collection;
  readonly query: Query;
  readonly onSubmit: (query: Query) => void;
}

function SearchForm({ collection: { definition }, query, onSubmit }: FormProps) {
  const [draft, setDraft] = useDraft(query);
  const change = (part: Partial<Query>): void => setDraft({ ...draft, ...part });
  // Searches at once, so that the rankings are easy to compare.
  const rank = (part: Partial<Query>): void =>
    draft.q === '' ? change(part) : onSubmit({ ...draft, ...part });
  const asked = {
    vector: { label: 'Vector to search near', placeholder: exampleVector(definition), mono: true },
    text: { label: definition.embedder ? 'Question' : 'Words', placeholder: 'Some words, or a question' },
  }[draft.by] ?? { label: 'Id of a row', placeholder: 'Id of a row', mono: true };
  const isText = draft.by === 'text';
  const lacksText = isText && (definition.embedder ?? definition.textSearch) === undefined;
  return (
    <form class="stack tight" role="search" onSubmit={(event) => (event.preventDefault(), onSubmit(draft))}>
      <div class="row search-bar">
        <Field
          {...asked}
          hideLabel
          required
          disabled={lacksText}
          value={draft.q}
          onChange={(q) => change({ q })}
        />
        {isText && isHybrid(definition) && (
          <Segments label="Rank by" options={sides} value={draft.only} onChange={(only) => rank({ only })} />
        )}
        {isText && !lacksText && (
          <RerankChoice value={draft.rerank} onChange={(rerank) => rank({ rerank })} />
        )}
        <Button type="submit" kind="primary" icon={SearchIcon} disabled={lacksText}>
          Search
        </Button>
      </div>
      <div class="row search-bar">
        <Segments
          label="Search by"
          options={ways}
          value={draft.by}
          onChange={(by) => change({ by, q: '' })}
        />
        <Field
          label="Filter"
          hideLabel
          mono
          placeholder={'Filter: {"year": 2024}'}
          value={draft.filter}
          onChange={(filter) => change({ filter })}
        />
        <Select
          label="Number of matches"
          hideLabel
          options={counts}
          value={draft.k}
          onChange={(k) => change({ k })}
        />
        <Select
          label="Recall"
          hideLabel
          options={recalls}
          value={draft.recall}
          onChange={(recall) => change({ recall })}
        />
      </div>
      {lacksText && (
        <Notice title="This collection has no embedder and no text search">
          Under Details, add an embedder to search by meaning, or a text search to search by words.
        </Notice>
      )}
    </form>
  );
}
