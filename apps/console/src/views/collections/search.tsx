/** Searches by an existing row, by a vector or by text. The search is stored in the route, so a link repeats it. */
import { ScanSearch, Search as SearchIcon } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type { CallOptions, Collection, Embedding, Match, SearchRequest } from '#client/index.ts';
import { Button, Field, Segments, Select, Tabs } from '../../parts/controls.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { durationText, plural } from '../../parts/format.ts';
import { Card, classes } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { href, setQuery, useRoute } from '../../state/route.ts';
import { client, gatewayUrl, hasKey } from '../../state/session.ts';
import { Picture } from './picture.tsx';
import { useDraft } from './form.ts';
import {
  captionOf,
  exampleVector,
  readEmbedding,
  readFilter,
  markedPieces,
  passageOf,
  textSourceOf,
} from './values.ts';
import { Command } from '../../parts/code.tsx';
import { requestCode, type Sent } from './request-code.ts';

interface Query {
  readonly by: string;
  readonly q: string;
  readonly k: string;
  /** Empty for the gateway's default. */
  readonly recall: string;
  readonly filter: string;
}

export const likeHref = (collection: string, id: string): string =>
  href(['collections', collection], { tab: 'search', by: 'row', q: id });

async function run(
  { name, definition }: Collection,
  { by, q, k, recall, filter }: Query,
  options: CallOptions,
) {
  const embedding = by === 'vector' ? (readEmbedding(q, definition) ?? undefined) : undefined;
  const origin = { embedding: embedding as Embedding | undefined, id: by === 'row' ? q : undefined };
  // With an embedder, the gateway always returns the text column, so the request need not name it.
  const { column } = definition.embedder ? {} : textSourceOf(definition);
  const request: SearchRequest = {
    ...(by === 'row' ? { id: q } : by === 'text' ? { text: q } : { embedding: origin.embedding! }),
    k: Number(k),
    recall: recall === '' ? undefined : Number(recall),
    filter: readFilter(filter),
    fields: column !== undefined && definition.attached && by === 'text' ? [`$columns.${column}`] : undefined,
  };
  const startedAt = performance.now();
  // Also request the embeddings, because the scatter plot needs them.
  const sent = { ...request, include: ['metadata', 'embedding'], allowPartial: true } as const;
  const answer = await client.vectors.search(name, sent, options);
  return { ...answer, request, origin, ms: performance.now() - startedAt };
}

export function Search({ collection }: { readonly collection: Collection }) {
  const usual = collection.definition.embedder ? 'text' : 'row';
  const { by = usual, q = '', k = '50', recall = '', filter = '' } = useRoute().query;
  const query = { by, q, k, recall, filter };
  const found = useLoad((options) => run(collection, query, options), [by, q, k, recall, filter], {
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
            The matches come with a picture of how they lie to each other.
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

interface FormProps {
  readonly collection: Collection;
  readonly query: Query;
  readonly onSubmit: (query: Query) => void;
}

function SearchForm({ collection: { definition }, query, onSubmit }: FormProps) {
  const [draft, setDraft] = useDraft(query);
  const change = (part: Partial<Query>): void => setDraft({ ...draft, ...part });
  const asked = {
    vector: { label: 'Vector to search near', placeholder: exampleVector(definition), mono: true },
    text: { label: definition.embedder ? 'Question' : 'Words', placeholder: 'Some words, or a question' },
  }[draft.by] ?? { label: 'Id of a row', placeholder: 'Id of a row', mono: true };
  const lacksText = draft.by === 'text' && (definition.embedder ?? definition.textSearch) === undefined;
  return (
    <form class="stack tight" role="search" onSubmit={(event) => (event.preventDefault(), onSubmit(draft))}>
      <div class="row search-bar">
        <Segments
          label="Search by"
          options={ways}
          value={draft.by}
          onChange={(by) => change({ by, q: '' })}
        />
        <Field
          {...asked}
          hideLabel
          required
          disabled={lacksText}
          value={draft.q}
          onChange={(q) => change({ q })}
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
        <Button type="submit" kind="primary" icon={SearchIcon} disabled={lacksText}>
          Search
        </Button>
      </div>
      {lacksText && (
        <Notice title="This collection has no embedder and no text search">
          Under Details, add an embedder to search by meaning, or a text search to search by words.
        </Notice>
      )}
    </form>
  );
}

const open = (row: string): void => setQuery({ row });

const Passage = ({ caption, text, question = '' }: { caption: string; text: string; question?: string }) => (
  <>
    {!text.startsWith(caption) && <span class={classes('truncate', text === '' && 'muted')}>{caption}</span>}
    {text !== '' && (
      <p class="passage muted">
        {markedPieces(text, question).map((piece, at) => (at % 2 === 0 ? piece : <mark>{piece}</mark>))}
      </p>
    )}
  </>
);

function RequestCode({ collection, request }: Pick<Sent, 'collection' | 'request'>) {
  const code = requestCode({ url: gatewayUrl, collection, request, needsKey: hasKey() });
  const languages = Object.keys(code) as (keyof typeof code)[];
  const [language, setLanguage] = useState(languages[0]!);
  return (
    <Card title="This search as code">
      <Tabs label="Language" options={languages} value={language} onChange={setLanguage}>
        <Command plain text={code[language]} />
      </Tabs>
    </Card>
  );
}

function columnsOf(
  collection: Collection,
  matches: readonly Match[],
  { question, setActive }: { question: string | undefined; setActive: (id: string | undefined) => void },
): Column<Match>[] {
  const { definition } = collection;
  const isRanked = question !== undefined && definition.textSearch !== undefined;
  return [
    { title: '#', kind: 'number', cell: (match) => <span class="muted">{matches.indexOf(match) + 1}</span> },
    {
      title: 'Row',
      cell: (match) => (
        <div
          class="match"
          onPointerEnter={() => setActive(match.id)}
          onPointerLeave={() => setActive(undefined)}
        >
          <button type="button" class="row-id truncate" onClick={() => open(match.id)}>
            {match.id}
          </button>
          <Passage
            caption={captionOf(match.metadata)}
            text={passageOf(definition, match)}
            question={question}
          />
        </div>
      ),
    },
    {
      title: isRanked ? 'Relevance' : 'Distance',
      kind: 'number',
      cell: ({ score, distance }) => (isRanked ? score : (distance ?? score)).toFixed(4),
    },
    {
      title: 'Actions',
      kind: 'actions',
      cell: ({ id }) => (
        <Button
          kind="ghost"
          small
          icon={ScanSearch}
          label={`Find rows like ${id}`}
          href={likeHref(collection.name, id)}
        />
      ),
    },
  ];
}

function Found({ collection, answer }: { collection: Collection; answer: Awaited<ReturnType<typeof run>> }) {
  const { matches, request, origin, partial, shardsSearched, shardsTotal, ms } = answer;
  // `nodes` is missing if the API key lacks topology:read.
  const nodes = (answer.nodes as readonly string[] | undefined) ?? [];
  const [active, setActive] = useState<string>();
  const columns = columnsOf(collection, matches, { question: request.text, setActive });
  return (
    <>
      {partial && (
        <Notice tone="warn" title={`Only ${shardsSearched} of ${shardsTotal} shards were searched`}>
          The others have no replica that answers, so matches may be missing.
        </Notice>
      )}
      {matches.length === 0 ? (
        <Card>
          <Empty icon={SearchIcon} title="No row matches">
            {request.text !== undefined && collection.definition.embedder === undefined
              ? 'No row has any of these words.'
              : 'Rows without a vector are found only by their text.'}
          </Empty>
        </Card>
      ) : (
        <div class="found">
          <Picture
            matches={matches.filter(({ embedding }) => embedding != null)}
            origin={origin}
            byAngle={collection.definition.metric === 'cosine'}
            active={active}
            onActive={setActive}
            onOpen={open}
          />
          <Card
            flush
            title={plural(matches.length, 'match', 'matches')}
            description={`In ${durationText(ms)}${nodes.length === 0 ? '' : `, from ${nodes.join(', ')}`}`}
          >
            <Table
              label="Matches"
              columns={columns}
              rows={matches}
              keyOf={({ id }) => id}
              isSelected={({ id }) => id === active}
              onOpen={({ id }) => open(id)}
            />
          </Card>
        </div>
      )}
      <RequestCode collection={collection.name} request={request} />
    </>
  );
}
