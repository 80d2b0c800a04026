/** Prepares a match for display: takes an excerpt, and marks the words of the question. Pure. */

/** The stored text of a passage begins with its headings, so that a search finds it by them too. */
export function withoutHeadings(text: string, headings: readonly string[]): string {
  const line = `${headings.join(' > ')}\n\n`;
  return text.startsWith(line) ? text.slice(line.length) : text;
}

/** With the parts of contractions, such as "don" and "ll". */
const englishStopWords = new Set(
  `an the this that these those each both all any some such other same few more most own no not nor
  me my we us our you your he him his she her it its they them their itself myself yourself themselves
  what which who whom whose when where why how there here then now once again too very just only also
  am is are was were be been being do does did doing have has had having can could will would should
  don doesn didn isn aren wasn ll re ve and or but if so as than because while until
  of to in on at by for from with into about between through during before after against
  up down out off over under above below`.split(/\s+/),
);

/** Finds the words of the question, with other endings too. Its only group is the whole word. */
function patternOf(question: string, language: string): RegExp {
  // In other languages, a short word counts as a stop word, unless it is a number or an abbreviation.
  const lengthMin = language === 'english' ? 2 : 4;
  const words = (question.match(/[\p{L}\p{N}]+/gu) ?? [])
    .filter((word) => word.length >= lengthMin || /\p{N}|\p{Lu}{2}/u.test(word))
    .filter((word) => !englishStopWords.has(word.toLowerCase()))
    .map((word) =>
      word.length < 4 || /\p{N}/u.test(word)
        ? `${word}s?`
        : `${word.slice(0, Math.max(4, word.length - 2))}\\p{L}*`,
    );
  return new RegExp(`(?<![\\p{L}\\p{N}])(${words.join('|') || '(?!)'})(?![\\p{L}\\p{N}])`, 'giu');
}

const excerptLength = 280;
/** At most so many characters come before the first marked word, unless the excerpt starts with the passage. */
const lead = 40;
/** Limits the work for a long text. */
const hitsMax = 200;

/** The start of the first excerpt that has the most different words of the question. */
function excerptStart(text: string, pattern: RegExp): number {
  const hits = [...text.matchAll(pattern)].slice(0, hitsMax);
  const wordsFrom = (start: number): number =>
    new Set(
      hits
        .filter(({ 0: word, index }) => index >= start && index + word.length <= start + excerptLength)
        .map(([word]) => word.slice(0, 4).toLowerCase()),
    ).size;
  const starts = hits.map(({ index }) => {
    const from = Math.max(0, Math.min(index - lead, text.length - excerptLength));
    const space = text.slice(from, index).indexOf(' ');
    return from + space + 1;
  });
  return starts.reduce((best, start) => (wordsFrom(start) > wordsFrom(best) ? start : best), 0);
}

/** Takes an excerpt of the passage, and splits it into pieces. Those at odd indexes are words of the question. */
export function markedPieces(passage: string, question: string, language = 'english'): string[] {
  const text = passage.replaceAll(/\s+/g, ' ');
  const pattern = patternOf(question, language);
  const start = excerptStart(text, pattern);
  const end = start + excerptLength;
  return `${start > 0 ? '… ' : ''}${text.slice(start, end)}${end < text.length ? ' …' : ''}`.split(pattern);
}
