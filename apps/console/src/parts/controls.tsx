/** Buttons, fields and tabs. */
import { LoaderCircle, type LucideIcon } from 'lucide-preact';
import type { ComponentChildren } from 'preact';
import { useId } from 'preact/hooks';
import { useAction } from '../state/load.ts';
import { classes, type Children } from './layout.tsx';
import { toast } from './toast.tsx';

interface ButtonProps extends Children {
  readonly kind?: 'default' | 'primary' | 'danger' | 'ghost';
  readonly small?: boolean;
  readonly icon?: LucideIcon;
  /** The name for screen readers. A button that has only an icon needs it. */
  readonly label?: string;
  /** While a returned promise is pending, the button is busy. If the promise rejects, the error is shown as a toast. */
  readonly onClick?: () => unknown;
  /** Renders the button as a link to this address. */
  readonly href?: string;
  readonly type?: 'button' | 'submit';
  readonly disabled?: boolean;
  readonly busy?: boolean;
}

export function Button(props: ButtonProps) {
  const { kind = 'default', small, icon: Icon, label, onClick, href, type = 'button', children } = props;
  const action = useAction(toast);
  const isBusy = props.busy === true || action.isBusy;
  const shared = {
    class: classes('button', kind, small && 'small', children === undefined && 'icon'),
    'aria-label': label,
    title: children === undefined ? label : undefined,
    children: [isBusy ? <LoaderCircle class="spin" /> : Icon && <Icon />, children],
  };
  if (href !== undefined) return <a href={href} {...shared} />;
  // A busy button gets `aria-disabled` instead of `disabled`, because a disabled button loses the focus.
  return (
    <button
      type={type}
      disabled={props.disabled}
      aria-disabled={isBusy || undefined}
      onClick={onClick && (() => void action.run(onClick))}
      {...shared}
    />
  );
}

interface Labelled {
  readonly label: string;
  readonly hint?: ComponentChildren;
  readonly error?: string | undefined;
  /** Shows the label only to screen readers. Used in filter bars. */
  readonly hideLabel?: boolean;
  readonly required?: boolean;
  readonly disabled?: boolean;
}

interface ControlAttributes {
  readonly id: string;
  readonly class: string;
  readonly required: boolean | undefined;
  readonly disabled: boolean | undefined;
  readonly 'aria-describedby': string | undefined;
  readonly 'aria-invalid': true | undefined;
}

/** The label, hint and error around a control of any kind. */
export function Control(
  props: Labelled & { children: (attributes: ControlAttributes) => ComponentChildren },
) {
  const { label, hint, error, hideLabel, required, disabled } = props;
  const id = useId();
  const note = error ?? hint;
  return (
    <div class="field">
      <label for={id} class={classes(hideLabel && 'unseen')}>
        {label}
      </label>
      {props.children({
        id,
        class: 'input',
        required,
        disabled,
        'aria-describedby': note ? `${id}-note` : undefined,
        'aria-invalid': error === undefined ? undefined : true,
      })}
      {note && (
        <p id={`${id}-note`} class={error === undefined ? 'muted' : 'bad'}>
          {note}
        </p>
      )}
    </div>
  );
}

interface FieldProps extends Labelled {
  readonly value: string;
  readonly onChange: (value: string) => void;
  readonly type?: 'text' | 'number' | 'password' | 'search' | 'datetime-local';
  readonly placeholder?: string;
  /** Renders the field as a text area with this many lines. */
  readonly lines?: number;
  readonly mono?: boolean;
  readonly autofocus?: boolean;
}

export function Field({
  value,
  onChange,
  type,
  placeholder,
  lines,
  mono,
  autofocus,
  ...labelled
}: FieldProps) {
  const own = {
    value,
    placeholder,
    autofocus,
    class: classes('input', mono && 'mono'),
    autocomplete: 'off',
    spellcheck: false,
    onInput: ({ currentTarget }: { currentTarget: { value: string } }) => onChange(currentTarget.value),
  };
  const ofType: object = {
    type,
    step: type === 'number' ? 'any' : type === 'datetime-local' ? 1 : undefined,
  };
  return (
    <Control {...labelled}>
      {(attributes) =>
        lines ? (
          <textarea {...attributes} {...own} rows={lines} />
        ) : (
          <input {...attributes} {...own} {...ofType} />
        )
      }
    </Control>
  );
}

/** Either a value that is also its label, or a value with a separate label. */
export type Option<Value> = Value | { readonly value: Value; readonly label: string };

interface Choice<Value> {
  readonly value: Value;
  readonly options: readonly Option<Value>[];
  readonly onChange: (value: Value) => void;
}

const labelled = <Value extends string>(options: readonly Option<Value>[]) =>
  options.map((option) => (typeof option === 'string' ? { value: option, label: option } : option));

export const Select = <Value extends string>({
  value,
  options,
  onChange,
  ...rest
}: Labelled & Choice<Value>) => (
  <Control {...rest}>
    {(attributes) => (
      <select
        {...attributes}
        value={value}
        onChange={({ currentTarget }) => onChange(currentTarget.value as Value)}
      >
        {labelled(options).map((option) => (
          <option key={option.value} value={option.value}>
            {option.label}
          </option>
        ))}
      </select>
    )}
  </Control>
);

/** A few choices side by side. They are radio buttons. */
export function Segments<Value extends string>(
  props: Choice<Value> & { readonly label: string; readonly icons?: Readonly<Record<Value, LucideIcon>> },
) {
  const name = useId();
  return (
    <div class="segments" role="radiogroup" aria-label={props.label}>
      {labelled(props.options).map(({ value, label }) => {
        const Icon: LucideIcon | undefined = props.icons?.[value];
        return (
          <label key={value} title={Icon && label}>
            <input
              type="radio"
              name={name}
              checked={value === props.value}
              onChange={() => props.onChange(value)}
            />
            {Icon && <Icon />}
            <span class={classes(Icon && 'unseen')}>{label}</span>
          </label>
        );
      })}
    </div>
  );
}

interface CheckboxProps {
  readonly label: string;
  readonly hint?: ComponentChildren;
  readonly checked: boolean;
  readonly onChange: (checked: boolean) => void;
}

export function Checkbox({ label, hint, checked, onChange }: CheckboxProps) {
  const id = useId();
  return (
    <div class="checkbox">
      <input
        id={id}
        type="checkbox"
        checked={checked}
        aria-describedby={hint ? `${id}-note` : undefined}
        onChange={({ currentTarget }) => onChange(currentTarget.checked)}
      />
      <label for={id}>{label}</label>
      {hint && (
        <p id={`${id}-note`} class="muted">
          {hint}
        </p>
      )}
    </div>
  );
}

/** The children are the panel of the chosen tab. The arrow keys choose a tab. */
export function Tabs<Value extends string>(props: Choice<Value> & Children & { readonly label: string }) {
  const id = useId();
  const tabs = labelled(props.options);
  const onKeyDown = ({ key }: KeyboardEvent): void => {
    const at = tabs.findIndex(({ value }) => value === props.value);
    const to = { ArrowRight: (at + 1) % tabs.length, ArrowLeft: at - 1, Home: 0, End: -1 }[key];
    if (to === undefined) return;
    props.onChange(tabs.at(to)!.value);
    document.getElementById(`${id}-${tabs.at(to)!.value}`)?.focus();
  };
  return (
    <div class="stack">
      <div class="tabs" role="tablist" aria-label={props.label} onKeyDown={onKeyDown}>
        {tabs.map(({ value, label }) => (
          <button
            key={value}
            id={`${id}-${value}`}
            type="button"
            role="tab"
            aria-selected={value === props.value}
            aria-controls={id}
            tabIndex={value === props.value ? 0 : -1}
            onClick={() => props.onChange(value)}
          >
            {label}
          </button>
        ))}
      </div>
      <div id={id} class="stack" role="tabpanel" aria-labelledby={`${id}-${props.value}`}>
        {props.children}
      </div>
    </div>
  );
}
