/** Generates docs/reference/errors.md from the registry. Pure. */
import { wrapped } from '../wrapped.ts';
import { errorCodes } from './codes.ts';

/** Escapes `<` outside of code spans, because Markdown would read `<name>` as an HTML tag. */
const escaped = (text: string): string =>
  text.replaceAll(/`[^`]*`|</g, (found) => (found === '<' ? '\\<' : found));

export function errorsDocument(): string {
  const sections = Object.entries(errorCodes)
    .toSorted(([a], [b]) => (a < b ? -1 : 1))
    .map(([code, { http, grpc, retry, title, hint }]) => {
      const answer = `HTTP ${http}, gRPC ${grpc}.${retry ? ' Trying again can help.' : ''}`;
      return `## \`${code}\`\n\n${wrapped(`**${title}.** ${escaped(hint)}`)}\n\n${answer}\n`;
    });
  return `# Errors

Every error has a stable code. HTTP answers \`application/problem+json\`:

\`\`\`
{"type", "title", "status", "code", "detail", "hint", "requestId"}
\`\`\`

A failed item of a batch has the same fields, without \`requestId\`. gRPC answers with a status. Its details contain a
\`google.rpc.ErrorInfo\` of the domain \`pgquorum\` whose \`reason\` is the code. Repeating a write with its
\`Idempotency-Key\` and with \`Idempotency-Retry: true\` is always safe.

This page is generated from \`libs/core/src/platform/errors/codes.ts\`. A test compares the two.

${sections.join('\n')}`;
}
