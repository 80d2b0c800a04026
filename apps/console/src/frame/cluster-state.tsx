/** The state of the cluster, shown beside every view. Polling it also reveals whether the gateway answers. */
import { useEffect, useRef } from 'preact/hooks';
import { PgquorumError, type CallOptions } from '#client/index.ts';
import { Button } from '../parts/controls.tsx';
import { Notice } from '../parts/feedback.tsx';
import { labelText, plural } from '../parts/format.ts';
import { Ago, type Tone } from '../parts/layout.tsx';
import { reloadAll, useLoad, type Load } from '../state/load.ts';
import { href } from '../state/route.ts';
import { client, may } from '../state/session.ts';
import { healthTones } from '../views/overview/figures.ts';

interface State {
  readonly tone: Tone;
  readonly word: string;
  readonly detail: string;
}

async function loadState(callOptions: CallOptions): Promise<State> {
  const options = { ...callOptions, deadlineMs: 15_000 };
  if (!may('getHealth')) {
    const { ready } = await client.ready(options);
    return { tone: ready ? 'good' : 'bad', word: ready ? 'Ready' : 'Not ready', detail: 'This gateway' };
  }
  const { status, healthyNodes, totalNodes, problems } = await client.cluster.health(options);
  const nodes = `${healthyNodes} of ${plural(totalNodes, 'node')}`;
  const detail = problems.length === 0 ? nodes : `${nodes} · ${plural(problems.length, 'problem')}`;
  return { tone: healthTones[status], word: labelText(status), detail };
}

/**
 * Whether the error means that the gateway is down. `unexpected_answer` counts too, because a proxy in front of the
 * gateway may send its own error page.
 */
const isSilence = (error: Error | undefined): boolean =>
  error instanceof PgquorumError && (error.status === 0 || error.code === 'unexpected_answer');

export function useClusterState(): Load<State> {
  const state = useLoad(loadState, [], { everyMs: 3000 });
  const isSilent = isSilence(state.error);
  const wasSilent = useRef(false);
  useEffect(() => {
    if (wasSilent.current && !isSilent) reloadAll();
    wasSilent.current = isSilent;
  }, [isSilent]);
  return state;
}

export function ClusterState({ of: { data, error } }: { readonly of: Load<State> }) {
  const { tone, word, detail }: State = error
    ? { tone: 'neutral', word: 'Unknown', detail: isSilence(error) ? 'No answer' : 'Health cannot be read' }
    : (data ?? { tone: 'neutral', word: 'Checking', detail: '…' });
  return (
    <div class="cluster-state" role="status" aria-label="State of the cluster">
      <a href={may('getHealth') ? href(['overview']) : undefined}>
        <span class={`dot ${tone}`} />
        <strong>{word}</strong> <span class="muted">{detail}</span>
      </a>
    </div>
  );
}

export function SilenceBanner({ of: { error, loadedAtMs, reload } }: { readonly of: Load<unknown> }) {
  if (!isSilence(error)) return null;
  const retry = (
    <Button small onClick={reload}>
      Try now
    </Button>
  );
  return (
    <div class="banner">
      <Notice tone="bad" actions={retry} title={<span role="alert">The gateway does not answer.</span>}>
        {loadedAtMs !== undefined && (
          <>
            Its last answer came <Ago time={loadedAtMs} />.{' '}
          </>
        )}
        The console keeps trying. The nodes may be well: <code>pgquorum status</code> asks them directly.
      </Notice>
    </div>
  );
}
