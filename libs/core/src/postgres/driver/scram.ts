/** The driver's SCRAM exchange, for a connection that the driver does not own. */
import sasl from 'pg/lib/crypto/sasl.js';

/** Each step sends a message to the server, and returns its answer. */
export interface ScramSteps {
  readonly begin: (mechanism: string, message: Buffer) => Promise<string>;
  readonly prove: (message: Buffer) => Promise<string>;
}

/** Throws unless the server has proved that it knows the password too. */
export async function runScram(password: string, steps: ScramSteps): Promise<void> {
  const exchange = sasl.startSession(['SCRAM-SHA-256']);
  const challenge = await steps.begin(exchange.mechanism, Buffer.from(exchange.response));
  await sasl.continueSession(exchange, password, challenge);
  sasl.finalizeSession(exchange, await steps.prove(Buffer.from(exchange.response)));
}
