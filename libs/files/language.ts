/** Finds the language of texts, for stemming. The detector is loaded only when needed, because it is large. */

/** The text search configurations of Postgres 16, by the codes of ISO 639-3. */
const configurations: Readonly<Record<string, string>> = {
  arb: 'arabic',
  cat: 'catalan',
  dan: 'danish',
  deu: 'german',
  ell: 'greek',
  eng: 'english',
  fin: 'finnish',
  fra: 'french',
  hin: 'hindi',
  hun: 'hungarian',
  hye: 'armenian',
  ind: 'indonesian',
  ita: 'italian',
  lit: 'lithuanian',
  nld: 'dutch',
  nno: 'norwegian',
  nob: 'norwegian',
  npi: 'nepali',
  por: 'portuguese',
  ron: 'romanian',
  rus: 'russian',
  spa: 'spanish',
  srp: 'serbian',
  swe: 'swedish',
  tam: 'tamil',
  tur: 'turkish',
  ydd: 'yiddish',
};

export const languages = [...new Set(Object.values(configurations))].toSorted();

/** Rare languages that are so close to a common one that short texts are mistaken for them. */
const ignore = ['sco', 'glg', 'afr', 'nds', 'zlm'];

const pieceLength = 1000;
const piecesOfText = 5;
/** The detector takes a few words for any language. */
const lengthMin = 60;

/** The text search configuration for more than half of the texts, or else `simple`, which does not stem. */
export async function languageOf(texts: readonly string[]): Promise<string> {
  const { franc } = await import('franc');
  const votes = texts.flatMap((text) => {
    const prose = text.replaceAll(/^```[^]*?^```|^\|.*|\S*[/_=(]\S*/gm, ' ').replaceAll(/\s+/g, ' ');
    const step = Math.max(pieceLength, prose.length / piecesOfText);
    return Array.from({ length: Math.ceil(prose.length / step) }, (_, at) => {
      const piece = prose.slice(at * step, at * step + pieceLength);
      return {
        language: configurations[franc(piece, { ignore, minLength: lengthMin })] ?? 'simple',
        weight: piece.length,
      };
    });
  });
  const weightOf = (some: typeof votes): number => some.reduce((sum, { weight }) => sum + weight, 0);
  const byLanguage = Map.groupBy(votes, ({ language }) => language);
  return [...byLanguage].find(([, some]) => weightOf(some) > weightOf(votes) / 2)?.[0] ?? 'simple';
}
