/**
 * The password in the URL of a node. The rest of the URL keeps its exact text, because libpq accepts more forms than
 * `URL` does. Pure.
 */

const userPart = /^([^/]*\/\/)([^:/?]*?)(?::([^/?]*))?@(?![^/?]*@)/;

function split(url: string): { readonly start: string; readonly parameters: string[] } {
  const at = url.indexOf('?');
  return at < 0
    ? { start: url, parameters: [] }
    : { start: url.slice(0, at), parameters: url.slice(at + 1).split('&') };
}

function decoded(text: string): string {
  try {
    return decodeURIComponent(text);
  } catch {
    return text; // a single percent sign stands for itself
  }
}

const parameterOf = (url: string, name: string): string | undefined =>
  new URLSearchParams(split(url).parameters.join('&')).getAll(name).at(-1);

/** Empty if the URL has none. A parameter takes precedence over the part before the host, as in libpq. */
export const passwordOf = (url: string): string =>
  parameterOf(url, 'password') || decoded(userPart.exec(url)?.[3] ?? '');

export const roleOf = (url: string): string =>
  parameterOf(url, 'user') || decoded(userPart.exec(url)?.[2] ?? '');

export function withoutParameter(url: string, name: string): string {
  const { start, parameters } = split(url);
  const others = parameters.filter((parameter) => !new URLSearchParams(parameter).has(name));
  return others.length === 0 ? start : `${start}?${others.join('&')}`;
}

/** Replaces the password. An empty one removes it. */
export function withPassword(url: string, password: string): string {
  const rest = withoutParameter(url, 'password');
  const text = encodeURIComponent(password);
  if (userPart.test(rest))
    return rest.replace(userPart, (_, scheme, role) => `${scheme}${role}${text && `:${text}`}@`);
  return text === '' ? rest : `${rest}${rest.includes('?') ? '&' : '?'}password=${text}`;
}
