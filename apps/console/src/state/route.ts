/** Routing. The current route is the hash of the URL, such as `#/collections/docs?tab=rows`. */
import { Store, useStore } from './store.ts';

export interface Route {
  /** The first segment names the view. The others belong to that view. */
  readonly path: readonly string[];
  readonly query: Readonly<Record<string, string | undefined>>;
}

function read(): Route {
  const [, path = '', query] = /^#?([^?]*)\??(.*)$/.exec(location.hash) ?? [];
  return {
    path: path.split('/').filter(Boolean).map(decoded),
    query: Object.fromEntries(new URLSearchParams(query)),
  };
}

function decoded(segment: string): string {
  try {
    return decodeURIComponent(segment);
  } catch {
    return segment; // somebody has typed a lone %
  }
}

const route = new Store(read());
addEventListener('hashchange', () => route.set(read()));

export const useRoute = (): Route => useStore(route);

/** The address for a link: `href(['collections', name], { tab: 'rows' })`. Empty parameters are left out. */
export function href(path: Route['path'], query: Route['query'] = {}): string {
  const pairs = Object.entries(query).flatMap(([name, value]) => (value ? [[name, value]] : []));
  const search = pairs.length === 0 ? '' : `?${new URLSearchParams(pairs)}`;
  return `#/${path.map(encodeURIComponent).join('/')}${search}`;
}

export function navigate(path: Route['path'], query?: Route['query']): void {
  location.hash = href(path, query);
}

/** Changes parameters, such as filters, without a new entry in the browser's history. */
export function setQuery(changes: Route['query']): void {
  history.replaceState(null, '', href(route.value.path, { ...route.value.query, ...changes }));
  route.set(read());
}
