/** Writes small PDF files for tests. */

/** A line of text, with its distance from the bottom of the page. The default size is 10. */
export type PdfLine = readonly [y: number, text: string, size?: number];

interface Extras {
  /** The titles of a flat outline, each with its page, from 0. */
  readonly outline?: readonly (readonly [title: string, page: number])[];
  readonly isEncrypted?: boolean;
}

export function pdfOf(
  pages: readonly (readonly PdfLine[])[],
  { outline = [], isEncrypted }: Extras = {},
): string {
  const pageAt = (at: number): string => `${5 + 2 * at} 0 R`;
  const entryAt = (at: number): string => pageAt(pages.length + at / 2);
  const font = '<< /Font << /F << /Type /Font /Subtype /Type1 /BaseFont /Helvetica >> >> >>';
  const objects = [
    '<< /Type /Catalog /Pages 2 0 R /Outlines 3 0 R >>',
    `<< /Type /Pages /Count ${pages.length} /Kids [${pages.map((_, at) => pageAt(at)).join(' ')}] >>`,
    outline.length === 0 ? '<< >>' : `<< /First ${entryAt(0)} >>`,
    '<< /Title (A sample) >>',
    ...pages.flatMap((lines, at) => {
      const text = lines
        .map(
          ([y, line, size = 10]) =>
            `BT /F ${size} Tf 50 ${y} Td (${line.replaceAll(/[\\()]/g, '\\$&')}) Tj ET`,
        )
        .join('\n');
      return [
        `<< /Type /Page /Parent 2 0 R /MediaBox [0 0 600 800] /Resources ${font} /Contents ${6 + 2 * at} 0 R >>`,
        `<< /Length ${text.length} >>\nstream\n${text}\nendstream`,
      ];
    }),
    ...outline.map(([title, page], at) => {
      const next = at + 1 < outline.length ? `/Next ${entryAt(at + 1)}` : '';
      return `<< /Title (${title}) /Dest [${pageAt(page)} /Fit] ${next} >>`;
    }),
  ];
  let file = '%PDF-1.4\n';
  let table = `xref\n0 ${objects.length + 1}\n0000000000 65535 f \n`;
  for (const [at, object] of objects.entries()) {
    table += `${String(file.length).padStart(10, '0')} 00000 n \n`;
    file += `${at + 1} 0 obj\n${object}\nendobj\n`;
  }
  const key = `<${'ab'.repeat(32)}>`;
  const lock = `/ID [${key} ${key}] /Encrypt << /Filter /Standard /V 1 /R 2 /P -4 /O ${key} /U ${key} >>`;
  const trailer = `<< /Size ${objects.length + 1} /Root 1 0 R /Info 4 0 R ${isEncrypted ? lock : ''} >>`;
  return `${file}${table}trailer\n${trailer}\nstartxref\n${file.length}\n%%EOF\n`;
}
