import { useLayoutEffect, useRef, useState } from 'preact/hooks';
import { Button, Field } from '../parts/controls.tsx';
import { ErrorNotice, Notice } from '../parts/feedback.tsx';
import { useAction } from '../state/load.ts';
import { signIn } from '../state/session.ts';
import { Logo } from './logo.tsx';

export function SignIn({ wasRefused }: { readonly wasRefused: boolean }) {
  const [key, setKey] = useState('');
  const form = useRef<HTMLFormElement>(null);
  const action = useAction();
  useLayoutEffect(() => {
    document.title = 'Sign in · pgquorum';
    form.current!.querySelector('input')!.focus();
  }, []);
  const onSubmit = (event: Event): void => {
    event.preventDefault();
    void action.run(async () => {
      if (!(await signIn(key.trim()))) throw new Error('The gateway does not accept this key or JWT.');
    });
  };
  return (
    <main class="entrance">
      <Logo />
      <form ref={form} class="card stack" onSubmit={onSubmit}>
        <div>
          <h1>Sign in</h1>
          <p class="muted">to the gateway at {location.host}</p>
        </div>
        {wasRefused && !action.error && (
          <Notice tone="warn" role="alert">
            The gateway no longer accepts your key. It was revoked, or it has expired.
          </Notice>
        )}
        <Field label="API key or JWT" type="password" mono required value={key} onChange={setKey} />
        <ErrorNotice error={action.error} />
        <Button type="submit" kind="primary" busy={action.isBusy}>
          Sign in
        </Button>
      </form>
      <p class="muted">
        The key stays in this tab until you close it. <code>pgquorum keys</code> makes new keys.
      </p>
    </main>
  );
}
