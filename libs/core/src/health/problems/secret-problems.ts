/** Finds the problems with passwords, certificates and keys. Each process knows only its own. Pure. */
import { otherwise } from './causes.ts';
import type { Evidence } from './evidence.ts';
import type { Finding } from './problem.ts';

export function secretFindings({ nodes, failedLogins, refusedSecrets = [] }: Evidence): Finding[] {
  const logins = nodes.flatMap(({ name, facts }): Finding[] => {
    const problem = failedLogins?.get(name);
    // Without an open connection, the problem is `node_unreachable`.
    if (problem === undefined || facts === null) return [];
    return [
      {
        code: 'login_failed',
        node: name,
        what: `this process cannot log in to node ${name}, and only its open connections work`,
        cause: 'permission',
        why: `a new connection to node ${name} fails: ${problem}`,
        next: 'give this process the current password and certificates, or correct pg_hba.conf; it needs no restart',
      },
    ];
  });
  const files = refusedSecrets.map((problem): Finding => ({
    code: 'secret_not_reloaded',
    object: problem,
    what: 'a file has changed, but this process keeps its old secrets, and could not start again',
    ...otherwise(problem, 'correct the file, and the process reads it again by itself'),
  }));
  return [...logins, ...files];
}
