/** The state of forms. */
import { useLayoutEffect, useState } from 'preact/hooks';

/**
 * Form state for values that are saved in the route. When `saved` changes, the draft is reset without remounting the
 * form, so the field keeps the focus.
 */
export function useDraft<T>(saved: T): [T, (draft: T) => void] {
  const [draft, setDraft] = useState(saved);
  useLayoutEffect(() => setDraft(saved), [JSON.stringify(saved)]);
  return [draft, setDraft];
}

export interface Form<T> {
  readonly values: T;
  /** The properties of a control for one value: `<Field label="Name" {...field('name')} />`. */
  readonly field: <Key extends keyof T>(key: Key) => { value: T[Key]; onChange: (value: T[Key]) => void };
}

export function useForm<T extends object>(first: T): Form<T> {
  const [values, setValues] = useState(first);
  return {
    values,
    field: (key) => ({
      value: values[key],
      onChange: (value) => setValues((old) => ({ ...old, [key]: value })),
    }),
  };
}
