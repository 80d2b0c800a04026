/** The MCP (Model Context Protocol) endpoint for AI agents. Its tools are the operations that declare a `tool`. */
import { z } from 'zod';
import { operations } from '../operation.ts';

const message = z.looseObject({ jsonrpc: z.literal('2.0') });

/**
 * The size limit for a message, and for the answer of a tool. Both are serialized as JSON again in one step, which
 * blocks the event loop.
 */
export const mcpBytesMax = 4 * 1024 * 1024;

export const mcpOperations = operations('operating', {
  callMcp: {
    summary: 'A message of the Model Context Protocol, if PGQUORUM_MCP allows it.',
    guide: 'guides/clients.md#agents',
    http: 'POST /mcp',
    client: null,
    // Any API key may call this endpoint. Each tool call then needs the rights of the operation behind the tool.
    needs: 'any key',
    tenants: true,
    body: message,
    bodyBytesMax: mcpBytesMax,
    answers: {
      200: {
        description: 'The answer, as JSON or as one server-sent event.',
        schema: z.string(),
        type: '*/*',
      },
      202: { description: 'The message needs no answer.' },
    },
  },
  listenToMcp: {
    summary: 'Tells clients of the Model Context Protocol that the gateway sends no messages by itself.',
    guide: 'guides/clients.md#agents',
    http: 'GET /mcp',
    client: null,
    needs: 'any key',
    tenants: true,
    answers: { 405: { description: 'There is no stream.', schema: message } },
  },
});
