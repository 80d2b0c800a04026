/** Modal dialogs. The browser's `<dialog>` element keeps the focus inside, and closes on Escape. */
import { X } from 'lucide-preact';
import type { ComponentChildren } from 'preact';
import { useId, useLayoutEffect, useRef, useState } from 'preact/hooks';
import { useAction } from '../state/load.ts';
import { Store, useStore } from '../state/store.ts';
import { Button, Field } from './controls.tsx';
import { ErrorNotice } from './feedback.tsx';
import { classes, type Children } from './layout.tsx';
import { toast } from './toast.tsx';

interface DialogProps extends Children {
  readonly title: string;
  readonly description?: ComponentChildren;
  readonly onClose: () => void;
  readonly wide?: boolean;
  /** More buttons at the bottom. */
  readonly actions?: ComponentChildren;
  /**
   * Makes the dialog a form. If `run` throws, the dialog shows the error. Otherwise the dialog closes, unless `run`
   * returns false.
   */
  readonly submit?: {
    readonly label: string;
    readonly run: () => unknown;
    readonly danger?: boolean | undefined;
    readonly disabled?: boolean;
  };
}

/** The dialog is open while it is rendered: `{isOpen && <Dialog …/>}`. */
export function Dialog({ title, description, onClose, wide, actions, submit, children }: DialogProps) {
  const id = useId();
  const dialog = useRef<HTMLDialogElement>(null);
  // If the user has closed the dialog while the action ran, show the error as a toast instead.
  const action = useAction((error) => dialog.current?.open || toast(error));
  useLayoutEffect(() => {
    const opener = document.activeElement as HTMLElement | null;
    dialog.current!.showModal();
    // Returns the focus to the button that opened the dialog, or to the heading if the action has removed that button.
    const refocus = (): void => (opener?.isConnected ? opener : document.querySelector('h1'))?.focus();
    return () => void setTimeout(() => document.activeElement === document.body && refocus());
  }, []);
  const onSubmit = (event: Event): void => {
    event.preventDefault();
    event.stopPropagation(); // a dialog may be inside another form
    if (submit && !submit.disabled) void action.run(async () => (await submit.run()) === false || onClose());
  };
  return (
    <dialog ref={dialog} class={classes('dialog', wide && 'large')} aria-labelledby={id} onClose={onClose}>
      <form onSubmit={onSubmit}>
        <div class="dialog-head">
          <h2 id={id}>{title}</h2>
          {description && <div class="muted">{description}</div>}
        </div>
        <div class="dialog-body stack">
          {children}
          <ErrorNotice error={action.error} />
        </div>
        {(submit || actions) && (
          <div class="dialog-foot">
            {submit && <Button onClick={onClose}>Cancel</Button>}
            {actions}
            {submit && (
              <Button
                type="submit"
                kind={submit.danger ? 'danger' : 'primary'}
                disabled={submit.disabled}
                busy={action.isBusy}
              >
                {submit.label}
              </Button>
            )}
          </div>
        )}
        <Button kind="ghost" small icon={X} label="Close" onClick={onClose} />
      </form>
    </dialog>
  );
}

export interface Question {
  readonly title: string;
  /** Says what will happen. */
  readonly text: ComponentChildren;
  /** The label of the button, such as "Drop collection". */
  readonly action: string;
  readonly danger?: boolean;
  /** A name that the user must type to confirm. Used for actions that cannot be undone. */
  readonly typed?: string;
  /** The dialog stays open while this runs, and shows its error. */
  readonly run: () => unknown;
}

export const question = new Store<Question | undefined>(undefined);

/** Opens a dialog that asks the user to confirm an action. */
export const confirm = (asked: Question): void => question.set(asked);

export function Confirmation() {
  const asked = useStore(question);
  return asked ? <Asking key={asked} asked={asked} /> : null;
}

function Asking({ asked }: { readonly asked: Question }) {
  const { title, text, action, typed, danger = typed !== undefined, run } = asked;
  const [confirmation, setGiven] = useState('');
  return (
    <Dialog
      title={title}
      onClose={() => question.value === asked && question.set(undefined)}
      submit={{ label: action, run, danger, disabled: typed !== undefined && confirmation !== typed }}
    >
      {typeof text === 'string' ? <p>{text}</p> : text}
      {typed !== undefined && (
        <Field label={`Type ${typed} to confirm`} mono value={confirmation} onChange={setGiven} />
      )}
    </Dialog>
  );
}
