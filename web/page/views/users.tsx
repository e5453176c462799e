import { api, explain } from '../api';
import { time } from '../format';
import { Role } from '../gen/user_pb';
import { Dialog, FormDialog, close, confirm, open } from '../parts/dialog';
import { Field, Mistakes, useForm } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Copy, Heading, Table } from '../parts/show';
import { identify, me } from '../session';

const ROLES = [
  [`${Role.OPERATOR}`, 'operator: creates and uses VMs'],
  [`${Role.VIEWER}`, 'viewer: read-only access'],
  [`${Role.ADMIN}`, 'admin: full access'],
] as const;

const tooShort = (password: string) => password.length < 8 && 'Enter at least 8 characters.';

export function Users() {
  const loaded = useLoaded(() => api.users.listUsers({}));
  const remove = (name: string) =>
    confirm(`Remove ${name}?`, 'The user loses access immediately. Their VMs are kept.', 'Remove', () =>
      api.users.deleteUser({ name }).then(loaded.reload),
    );
  return (
    <>
      <Heading title="Users">
        <button class="primary" onClick={() => open(<NewUser done={loaded.reload} />)}>
          New user
        </button>
      </Heading>
      <Waiting {...loaded} />
      <Table
        label="Users"
        items={loaded.data?.users}
        empty="No users yet. Add a user to log in with a password."
        columns={{
          Name: ({ name }) => name,
          Role: ({ role }) => Role[role].toLowerCase(),
          VMs: ({ only }) => (only ? `${only.key}=${only.value}` : 'all'),
          Password: ({ hasPassword }) => (hasPassword ? 'set' : 'none'),
          Expires: ({ expiresAtMs }) => (expiresAtMs ? time(expiresAtMs) : 'never'),
          Actions: ({ name }) => (
            <>
              <button aria-label={`Set password for ${name}`} onClick={() => open(<Password name={name} />)}>
                Password…
              </button>{' '}
              <button aria-label={`Remove ${name}`} onClick={() => remove(name)}>
                Remove…
              </button>
            </>
          ),
        }}
      />
    </>
  );
}

function NewUser({ done }: { done: () => void }) {
  const form = useForm({ name: '', role: `${Role.OPERATOR}`, password: '', only: '' }, (path) => path.split('.')[0]);
  async function send({ name, role, password, only }: typeof form.values) {
    const [, key, value] = only.trim().match(/^([^=]+)=(.+)$/) ?? [];
    Mistakes.check({
      name: !name && 'Enter a name.',
      password: password && tooShort(password),
      only: !!only && !key && 'Enter a label, such as owner=bob.',
    });
    const { invitation } = await api.users.createUser({
      name,
      role: Number(role),
      only: key ? { key, value } : undefined,
    });
    // The user exists now, and the invitation must be shown whatever happens.
    const failure = password && (await api.users.setPassword({ name, password }).then(() => '', explain));
    done();
    open(
      <Dialog title={`${name} was added`}>
        {failure ? (
          <p class="banner warn">The password was not set. {failure}</p>
        ) : (
          password && <p>{name} can log in here with the password.</p>
        )}
        <Copy label="CLI login command (shown only once)" text={`plasmavmc login ${invitation}`} />
        <button onClick={close}>Close</button>
      </Dialog>,
    );
  }
  return (
    <FormDialog title="New user" form={form} action="Add" send={send}>
      <Field label="Name" {...form.field('name')} />
      <Field label="Role" options={ROLES} {...form.field('role')} />
      <Field
        label="Password"
        secret="new-password"
        hint="Only required to log in to this page."
        {...form.field('password')}
      />
      <Field
        label="Restrict to VMs with label"
        hint="For example, owner=bob. Leave empty for all VMs."
        {...form.field('only')}
      />
    </FormDialog>
  );
}

export function Password({ name }: { name: string }) {
  const form = useForm({ current_password: '', password: '' });
  async function send({ current_password: currentPassword, password }: typeof form.values) {
    Mistakes.check({ password: tooShort(password) });
    await api.users.setPassword({ name, password, currentPassword });
    await identify();
  }
  return (
    <FormDialog title={`Set password for ${name}`} form={form} action="Set" send={send}>
      {name === me.value?.name && me.value.hasPassword && (
        <Field label="Current password" secret="current-password" {...form.field('current_password')} />
      )}
      <Field
        label="New password"
        secret="new-password"
        hint="Other browsers will be logged out."
        {...form.field('password')}
      />
    </FormDialog>
  );
}
