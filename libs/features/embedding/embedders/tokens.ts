/**
 * Estimates the model tokens of a text. Each model has its own tokenizer, and endpoints do not offer it. The estimate
 * follows that of BERT, which needs more tokens than newer ones. Pure.
 */

/** A run of Latin letters, a run of digits, a run of letters of another alphabet, or any other visible character. */
const pieces =
  /(\p{sc=Latin}{1,100})|(\d{1,100})|([^\P{L}\p{sc=Latin}\p{sc=Han}\p{sc=Hira}\p{sc=Kana}\p{sc=Hang}]{1,100})|\S/gu;
/** A model adds a token at the beginning of a text, and one at its end. */
const addedTokens = 2;

/** Stops counting above `most`. */
export function estimateTokens(text: string, most = Infinity): number {
  let tokens = addedTokens;
  for (const [, latin, digits, others] of text.matchAll(pieces)) {
    if (latin !== undefined) tokens += Math.max(1, latin.length / 5.5);
    else tokens += Math.max(1, (digits ?? others ?? '').length / 2);
    if (tokens > most) break;
  }
  return Math.ceil(tokens);
}
