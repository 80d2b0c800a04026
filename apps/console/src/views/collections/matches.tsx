/** The answer to a search: its matches, their plot, and the request as code. */
import { ScanSearch, Search as SearchIcon } from 'lucide-preact';
import { useState } from 'preact/hooks';
import type {
  CallOptions,
  Collection,
  CollectionDefinition,
  Embedding,
  Match,
  SearchAnswer,
  SearchRequest,
} from '#client/index.ts';
import { placeOf } from '../../../../../libs/files/document.ts';
import { Command } from '../../parts/code.tsx';
import { Button, Tabs } from '../../parts/controls.tsx';
import { Empty, Loaded, Notice } from '../../parts/feedback.tsx';
import { durationText, plural } from '../../parts/format.ts';
import { Card, classes } from '../../parts/layout.tsx';
import { Table, type Column } from '../../parts/table.tsx';
import { useLoad } from '../../state/load.ts';
import { href, setQuery, useRoute } from '../../state/route.ts';
import { client, gatewayUrl, hasKey } from '../../state/session.ts';
import { markedPieces, withoutHeadings } from './passage.ts';
import { Picture } from './picture.tsx';
import { requestCode, type Sent } from './request-code.ts';
import { captionOf, passageOf } from './values.ts';

export type Answer = SearchAnswer & { readonly request: SearchRequest; readonly ms: number };

interface FoundProps {
  readonly collection: Collection;
  readonly answer: Answer;
}

export const likeHref = (collection: string, id: string): string =>
  href(['collections', collection], { tab: 'search', by: 'row', q: id });

const open = (row: string): void => setQuery({ row });

interface PassageProps {
  readonly definition: CollectionDefinition;
  readonly match: Match;
  readonly question: string;
}

/** A passage of a document is named by its headings and its place, and any other row by its id. */
function Passage({ definition, match, question }: PassageProps) {
  const place = placeOf(match.metadata);
  const text = withoutHeadings(passageOf(definition, match), place?.headings ?? []);
  const caption = place?.headings.join(' › ') || captionOf(match.metadata);
  const pieces = markedPieces(text, question, definition.textSearch?.language);
  return (
    <div class="match">
      <div class="match-head">
        <button type="button" class="row-id truncate" title={place?.label} onClick={() => open(match.id)}>
          {place?.label ?? match.id}
        </button>
        {(Boolean(place?.headings.length) || !text.startsWith(caption)) && (
          <span class={classes('truncate', text === '' ? 'muted' : 'match-caption')} title={caption}>
            {caption}
          </span>
        )}
      </div>
      {text !== '' && (
        <p class="passage muted">
          {pieces.map((piece, at) => (at % 2 === 0 ? piece : <mark>{piece}</mark>))}
        </p>
      )}
    </div>
  );
}

function columnsOf({ name, definition }: Collection, { matches, request }: Answer): Column<Match>[] {
  const { text, textWeight, rerank } = request;
  const isByWords = text !== undefined && definition.textSearch !== undefined && textWeight !== 0;
  const isRanked = isByWords || rerank !== undefined;
  return [
    { title: '#', kind: 'number', cell: (match) => <span class="muted">{matches.indexOf(match) + 1}</span> },
    {
      title: 'Row',
      cell: (match) => <Passage definition={definition} match={match} question={text ?? ''} />,
    },
    {
      title: isRanked ? 'Relevance' : 'Distance',
      kind: 'number',
      wide: text !== undefined,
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
          href={likeHref(name, id)}
        />
      ),
    },
  ];
}

function Matches({ collection, answer }: FoundProps) {
  // `nodes` is missing if the API key lacks topology:read.
  const nodes = (answer.nodes as readonly string[] | undefined) ?? [];
  const from = nodes.length === 0 ? '' : `, from ${nodes.join(', ')}`;
  return (
    <Card
      flush
      class="matches"
      title={plural(answer.matches.length, 'match', 'matches')}
      description={`In ${durationText(answer.ms)}${from}`}
    >
      <Table
        label="Matches"
        columns={columnsOf(collection, answer)}
        rows={answer.matches}
        keyOf={({ id }) => id}
        onOpen={({ id }) => open(id)}
      />
    </Card>
  );
}

/** Reads the embeddings by id, because a second search would call the embedder and the reranker again. */
async function withEmbeddings({ collection, answer: { matches } }: FoundProps, options: CallOptions) {
  const ids = matches.map(({ id }) => id);
  const rows = await client.vectors.getAll(collection.name, ids, options);
  return rows.flatMap((row, at) =>
    'error' in row || row.embedding == null ? [] : [{ ...matches[at]!, embedding: row.embedding }],
  );
}

function Plot(props: FoundProps) {
  const { matches, request } = props.answer;
  const loaded = useLoad(
    (options) => withEmbeddings(props, options),
    [JSON.stringify(matches.map(({ id }) => id))],
  );
  const origin = {
    embedding: request.embedding as Embedding | undefined,
    id: request.id as string | undefined,
  };
  return (
    <Loaded of={loaded} lines={8}>
      {(rows) =>
        rows.length === 0 ? (
          <Card>
            <Empty title="No match has a vector" />
          </Card>
        ) : (
          <Picture
            matches={rows}
            origin={origin}
            byAngle={props.collection.definition.metric === 'cosine'}
            onOpen={open}
          />
        )
      }
    </Loaded>
  );
}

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

const views = [
  { value: 'list', label: 'List' },
  { value: 'plot', label: 'Plot' },
];

export function Found({ collection, answer }: FoundProps) {
  const { matches, request, partial, shardsSearched, shardsTotal, staleMs } = answer;
  const view = useRoute().query['view'] === 'plot' ? 'plot' : 'list';
  const isByWordsAlone =
    request.text !== undefined && (collection.definition.embedder === undefined || request.textWeight === 1);
  return (
    <>
      {partial && (
        <Notice tone="warn" title={`Only ${shardsSearched} of ${shardsTotal} shards were searched`}>
          The others have no replica that answers, so matches may be missing.
        </Notice>
      )}
      {staleMs !== undefined && (
        <Notice tone="warn" title="No fresh replica answered">
          The matches may lack the writes of the last {Math.ceil(staleMs / 1000)} seconds.
        </Notice>
      )}
      {matches.length === 0 ? (
        <Card>
          <Empty icon={SearchIcon} title="No row matches">
            {isByWordsAlone
              ? 'No row has any of these words.'
              : 'Rows without a vector are found only by their text.'}
          </Empty>
        </Card>
      ) : (
        <Tabs label="View" options={views} value={view} onChange={(chosen) => setQuery({ view: chosen })}>
          {view === 'plot' ? (
            <Plot collection={collection} answer={answer} />
          ) : (
            <Matches collection={collection} answer={answer} />
          )}
        </Tabs>
      )}
      <RequestCode collection={collection.name} request={request} />
    </>
  );
}
