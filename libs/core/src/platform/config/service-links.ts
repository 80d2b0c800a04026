/**
 * Kubernetes gives every pod variables for each Service of its namespace. For a Service `pgquorum-http`, their names
 * begin with PGQUORUM_HTTP_, and one of them is PGQUORUM_HTTP_PORT=tcp://10.0.0.7:8080. They are not settings. Pure.
 *
 * A variable is left out only if its name and its value have such a form, and if the host and port of its Service are
 * set too. So a mistyped setting remains an error.
 */
type Environment = Readonly<Record<string, string | undefined>>;

const port = /^\d+$/;
const address = /^[\da-f]*[.:][\da-f.:]+$/i;
const url = /^(tcp|udp|sctp):\/\/\S+:\d+$/;

/** What follows the name of the Service, and the form of the value. */
const forms: readonly (readonly [suffix: RegExp, value: RegExp])[] = [
  [/^SERVICE_HOST$/, address],
  [/^SERVICE_PORT(_\w+)?$/, port],
  [/^PORT(_\d+_(TCP|UDP|SCTP))?$/, url],
  [/^PORT_\d+_(TCP|UDP|SCTP)_PROTO$/, /^(tcp|udp|sctp)$/],
  [/^PORT_\d+_(TCP|UDP|SCTP)_PORT$/, port],
  [/^PORT_\d+_(TCP|UDP|SCTP)_ADDR$/, address],
];

export function withoutServiceLinks(env: Environment): Environment {
  const prefixes = Object.keys(env)
    .flatMap((name) => /^(\w+_)SERVICE_HOST$/.exec(name)?.[1] ?? [])
    .filter((prefix) => env[`${prefix}SERVICE_PORT`] !== undefined);
  const isLink = (name: string, given: string): boolean =>
    prefixes.some(
      (prefix) =>
        name.startsWith(prefix) &&
        forms.some(([suffix, value]) => suffix.test(name.slice(prefix.length)) && value.test(given)),
    );
  return Object.fromEntries(Object.entries(env).filter(([name, given]) => !isLink(name, given ?? '')));
}
