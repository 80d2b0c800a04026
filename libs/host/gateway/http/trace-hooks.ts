/** Gives each HTTP request a span, from its headers to the end of its answer. */
import { finished } from 'node:stream';
import type { FastifyInstance, FastifyRequest } from 'fastify';
import { beginRequest, inSpan, type Span } from '#core/platform/observability/tracing.ts';

/** Machines ask these all the time. */
const untraced = new Set(['/healthz', '/readyz', '/metrics']);

interface Traced {
  readonly span: Span;
  /** Both must be true before the span ends. If the caller hangs up, the handler still runs. */
  isAnswered: boolean;
  isClosed: boolean;
}

/** Call this before other hooks are added, so that their refusals and their waits are in the span. */
export function installTracing(instance: FastifyInstance): void {
  const requests = new WeakMap<FastifyRequest, Traced>();
  const end = ({ span }: Traced, { refusal }: FastifyRequest, status: number): void => {
    span.note({ 'http.response.status_code': status, 'pgquorum.error': refusal });
    span.end(status >= 500 ? (refusal ?? String(status)) : undefined);
  };
  instance.addHook('onRequest', (request, reply, done) => {
    // Only the pattern of the route is shown, because the path may have the id of a row.
    const {
      method,
      routeOptions: { url: route },
    } = request;
    if (route !== undefined && untraced.has(route)) return done();
    const about = { 'http.request.method': method, 'http.route': route, 'pgquorum.request_id': request.id };
    const span = beginRequest(route === undefined ? method : `${method} ${route}`, about, request.headers)!;
    const traced = { span, isAnswered: false, isClosed: false };
    requests.set(request, traced);
    finished(reply.raw, () => {
      traced.isClosed = true;
      // A stream writes its answer itself, so the hook `onSend` does not run.
      if (traced.isAnswered || reply.sent) end(traced, request, reply.statusCode);
    });
    inSpan(span, done);
  });
  // The body arrives in events of the connection, which belong to no request.
  instance.addHook('preValidation', (request, _reply, done) => inSpan(requests.get(request)?.span, done));
  instance.addHook('onSend', (request, reply, payload, done) => {
    const traced = requests.get(request);
    if (traced !== undefined) traced.isAnswered = true;
    done(null, payload);
    if (traced?.isClosed === true) end(traced, request, reply.statusCode);
  });
}
