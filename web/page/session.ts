// Who uses this page: logging in and out, and taking the login along to another server.
import { Code, ConnectError } from '@connectrpc/connect';
import { batch, computed, signal } from '@preact/signals';
import { KEY, api, needsLogin, pause } from './api';
import { Role, type WhoAmIResponse } from './gen/user_pb';
import { notify } from './notices';
import { go } from './route';
import { explain } from './words';

/** The code of a link that logs this browser in at another server is stored under this name. */
const SPARE = 'spare';

export const me = signal<WhoAmIResponse>();
/** Why a link did not work, or why the server cannot be used yet. */
export const obstacle = signal('');
export const isOperator = computed(() => (me.value?.role ?? 0) >= Role.OPERATOR);
export const isAdmin = computed(() => me.value?.role === Role.ADMIN);

export async function logIn(request: { name: string; password: string; totpCode: string } | { code: string }) {
  const { key } = await api.users.logIn(request);
  localStorage.setItem(KEY, key);
  localStorage.removeItem(SPARE);
  obstacle.value = '';
  await identify();
}

export async function logOut() {
  await api.users.logOut({});
  localStorage.clear();
  location.reload();
}

export async function identify() {
  const now = await api.users.whoAmI({});
  // Nothing of somebody else stays on the screen.
  if (me.value && me.value.name !== now.name) return location.reload();
  batch(() => {
    me.value = now;
    needsLogin.value = false;
  });
  // Once the server is lost, it is too late to ask.
  if (localStorage.getItem(KEY) && !localStorage.getItem(SPARE)) {
    api.users.createLoginLink({}).then(
      ({ code }) => localStorage.setItem(SPARE, code),
      () => {},
    );
  }
}

/** The present view at another server, with the login. */
export function linkTo(origin: string): string {
  const [code, then] = [localStorage.getItem(SPARE), location.hash.slice(2)];
  return code ? `${origin}/#${new URLSearchParams({ login: code, then })}` : `${origin}/#/${then}`;
}

/** Returns the link, and forgets the code in it: it works once. */
export function leaveFor(origin: string) {
  const link = linkTo(origin);
  localStorage.removeItem(SPARE);
  location.assign(link);
}

const isRefusal = (error: unknown) => ConnectError.from(error).code === Code.Unauthenticated;

/** Repeats a call until the server answers it. Returns the error if it refuses. */
async function patiently(call: () => Promise<unknown>): Promise<unknown> {
  for (;;) {
    try {
      await call();
      return void (obstacle.value = '');
    } catch (error) {
      if (isRefusal(error)) return error;
      obstacle.value = explain(error).text;
      await pause(1000);
    }
  }
}

/** Finds out who the user is, with the link in the address if there is one. */
export async function begin() {
  const link = new URLSearchParams(location.hash.slice(1));
  const code = link.get('login');
  if (code) go(link.get('then') ?? '', { replace: true });
  if (localStorage.getItem(KEY)) {
    // Otherwise anybody could send a link that makes the user work under the sender's name.
    if (!(await patiently(identify))) {
      if (code && !link.has('then'))
        notify(
          {
            text: `You are already logged in as ${me.value?.name}. To use the link, log out and open it again.`,
            details: '',
          },
          'warn',
        );
      return;
    }
    localStorage.clear();
  }
  const refusal = code && (await patiently(() => logIn({ code })));
  // Its refusal shows the login form.
  if (!code || refusal) await patiently(identify);
  obstacle.value = refusal && needsLogin.value ? explain(refusal).text : '';
}

addEventListener('hashchange', () => location.hash.startsWith('#login=') && begin());
// Another tab has logged in.
addEventListener('storage', ({ key, newValue }) => key === KEY && newValue && identify().catch(() => {}));
