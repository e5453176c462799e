// Calls outside of a form that were refused. What fails later is shown with the operations.
import { signal } from '@preact/signals';
import { explain } from './api';
import { route } from './route';

const MOST = 4;

const notices = signal<string[]>([]);
const without = (text: string) => notices.value.filter((known) => known !== text);

route.subscribe(() => (notices.value = []));

export function notify(text: string) {
  notices.value = [...without(text), text].slice(-MOST);
}

/** Makes a call. If it fails, the user is told. */
export async function attempt(what: string, call: () => Promise<unknown>) {
  try {
    await call();
  } catch (error) {
    notify(`Could not ${what}. ${explain(error)}`);
  }
}

export function Notices() {
  return (
    <div class="notices">
      {notices.value.map((text) => (
        <p key={text} role="alert" class="banner bad">
          <span>{text}</span>
          <button onClick={() => (notices.value = without(text))}>Dismiss</button>
        </p>
      ))}
    </div>
  );
}
