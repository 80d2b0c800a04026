/** The driver's SCRAM exchange, for a connection that the driver does not own. */
export { default as scram } from 'pg/lib/crypto/sasl.js';
