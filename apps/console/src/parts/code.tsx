/** Components that show commands and JSON. The content is always rendered as text, never as HTML. */
import { Check, Copy } from 'lucide-preact';
import { useState } from 'preact/hooks';
import { Button } from './controls.tsx';
import { Scroll } from './layout.tsx';
import { toast } from './toast.tsx';

export function CopyButton({ text, label = 'Copy' }: { readonly text: string; readonly label?: string }) {
  const [isCopied, setCopied] = useState(false);
  const copy = async (): Promise<void> => {
    try {
      await navigator.clipboard.writeText(text);
      setCopied(true);
      setTimeout(() => setCopied(false), 1500);
    } catch {
      toast(new Error('The browser does not allow copying here. Select the text and copy it.'));
    }
  };
  const shown = isCopied ? { icon: Check, label: 'Copied' } : { icon: Copy, label };
  return <Button kind="ghost" small {...shown} onClick={() => void copy()} />;
}

/** Shows a shell command with a copy button. With `plain`, it shows any other text to copy, such as SQL. */
export const Command = ({ text, plain }: { readonly text: string; readonly plain?: boolean }) => (
  <div class={plain ? 'command' : 'command shell'}>
    <code>{text}</code>
    <CopyButton text={text} label={plain ? 'Copy' : 'Copy command'} />
  </div>
);

const literalPattern = /("(?:[^"\\]|\\.)*":?|-?\d[\d.e+-]*|true|false|null)/;
const kindOf = (text: string): string =>
  text.endsWith(':') ? 'json-key' : text.startsWith('"') ? 'json-text' : 'json-value';
/** JSON texts that are longer than this get no colours, because each coloured piece costs a DOM element. */
const colouredMax = 20_000;

/** JSON with colours, for use inside other text. */
export function JsonText({ value, indent }: { readonly value: unknown; readonly indent?: number }) {
  const text = JSON.stringify(value, null, indent) ?? '';
  const pieces = text.length > colouredMax ? [text] : text.split(literalPattern);
  return (
    <code>
      {pieces.map((piece, at) => (at % 2 === 0 ? piece : <span class={kindOf(piece)}>{piece}</span>))}
    </code>
  );
}

export const Json = ({ value, label = 'JSON' }: { readonly value: unknown; readonly label?: string }) => (
  <Scroll label={label} class="json">
    <pre>
      <JsonText value={value} indent={2} />
    </pre>
  </Scroll>
);
