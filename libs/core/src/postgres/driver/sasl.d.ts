declare module 'pg/lib/crypto/sasl.js' {
  interface Exchange {
    readonly mechanism: string;
    /** The next message for the server. */
    readonly response: string;
  }

  const sasl: {
    startSession(mechanisms: readonly string[]): Exchange;
    continueSession(exchange: Exchange, password: string, challenge: string): Promise<void>;
    finalizeSession(exchange: Exchange, signature: string): void;
  };
  export default sasl;
}
