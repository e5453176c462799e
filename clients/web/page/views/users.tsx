// Users, with their roles and limits, and how they log in.
import { Bot, KeyRound, Pencil, Plus, ShieldOff, Trash2, Users as UsersIcon } from 'lucide';
import { encode } from 'uqr';
import { api } from '../api';
import { count, mebibytes, parseSize, time, typedSize, words } from '../format';
import { type ApiToken, type Limits, Role, type User } from '../gen/user_pb';
import { announce } from '../notices';
import { FormDialog, Report, confirm, open } from '../parts/dialog';
import { Check, Checks, Field, type FormState, Mistakes, numbered, useForm, wrongNumber } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Menu } from '../parts/menu';
import { Button, Copy, Empty, Failure, Heading, State, Table } from '../parts/show';
import { identify, isAdmin, me } from '../session';
import { wrongSize } from './vm/fields';

const ROLES = numbered({
  [Role.VIEWER]: 'viewer: read-only access',
  [Role.OPERATOR]: 'operator: creates and uses VMs',
  [Role.ADMIN]: 'admin: full access',
});
const VALIDITIES = numbered({ 0: 'never', 86_400: 'in a day', 2_592_000: 'in 30 days', 31_536_000: 'in a year' });

const tooShort = (password: string) => password.length < 8 && 'Enter at least 8 characters.';

export function describeLimits(only?: Limits): string {
  if (!only) return 'all';
  const { key, value, maxVms, maxVcpus, maxMemoryMb, maxDiskMb } = only;
  const quotas = [
    maxVms && count(Number(maxVms), 'VM'),
    maxVcpus && count(Number(maxVcpus), 'vCPU'),
    maxMemoryMb && `${mebibytes(maxMemoryMb)} memory`,
    maxDiskMb && `${mebibytes(maxDiskMb)} disks`,
  ].filter(Boolean);
  return `only those labelled ${key}=${value}${quotas.length ? `, at most ${quotas.join(', ')}` : ''}`;
}

const accessValues = ({ role = Role.OPERATOR, only }: Partial<User>) => ({
  role: `${role}`,
  isLimited: only ? 'yes' : '',
  only: only ? `${only.key}=${only.value}` : '',
  vms: `${only?.maxVms || ''}`,
  vcpus: `${only?.maxVcpus || ''}`,
  memory: only?.maxMemoryMb ? typedSize(only.maxMemoryMb) : '',
  disk: only?.maxDiskMb ? typedSize(only.maxDiskMb) : '',
  networks: only?.networks.join() ?? '',
  ports: only?.ports ?? '',
});

type Access = ReturnType<typeof accessValues>;

const ownLabel = (name: string) => `owner=${name || 'NAME'}`;

function accessFrom(name: string, { role, isLimited, only, vms, vcpus, memory, disk, networks, ports }: Access) {
  if (Number(role) === Role.ADMIN || !isLimited) return { role: Number(role) };
  const [, key, value] = (only.trim() || ownLabel(name)).match(/^([^=]+)=(.+)$/) ?? [];
  Mistakes.check({
    only: !key && 'Enter a label, such as owner=bob.',
    vms: vms && wrongNumber(vms, 100_000, 1),
    vcpus: vcpus && wrongNumber(vcpus, 100_000, 1),
    memory: memory && wrongSize(memory),
    disk: disk && wrongSize(disk),
  });
  const quota = {
    maxVms: BigInt(vms),
    maxVcpus: BigInt(vcpus),
    maxMemoryMb: parseSize(memory),
    maxDiskMb: parseSize(disk),
  };
  return { role: Number(role), only: { key, value, networks: words(networks), ports, ...quota } };
}

function AccessFields({ name, form }: { name: string; form: Pick<FormState<Access>, 'field' | 'values'> }) {
  const networks = useLoaded(() => api.networks.listNetworks({})).data?.networks.map(({ name }) => name);
  const mayBeLimited = form.values.role !== `${Role.ADMIN}`;
  return (
    <>
      <Field label="Role" options={ROLES} {...form.field('role')} />
      {mayBeLimited && <Check label="Only their own VMs, with quotas" {...form.field('isLimited')} />}
      {mayBeLimited && form.values.isLimited && (
        <>
          <Field
            label="Label of their VMs"
            hint={`Leave empty for ${ownLabel(name)}. VMs that they create get this label. To give them an existing VM, add the label on its Options tab.`}
            {...form.field('only')}
          />
          <div class="row">
            <Field label="Maximum VMs" hint="Empty: no limit." {...form.field('vms')} />
            <Field label="Total vCPUs" {...form.field('vcpus')} />
          </div>
          <div class="row">
            <Field label="Total memory" hint="Such as 8G." {...form.field('memory')} />
            <Field label="Total disk size" hint="Such as 200G." {...form.field('disk')} />
          </div>
          <Checks
            label="Allowed networks"
            names={networks ?? []}
            hint="If none is selected, only “private” is allowed."
            {...form.field('networks')}
          />
          <Field
            label="Host ports that they may forward"
            hint="Such as 80, 8000-8100. Empty: none."
            {...form.field('ports')}
          />
        </>
      )}
    </>
  );
}

function NewUser({ done }: { done: () => void }) {
  const form = useForm({ name: '', password: '', validS: '0', ...accessValues({}) });
  async function send({ name, password, validS, ...access }: typeof form.values) {
    Mistakes.check({ name: !name && 'Enter a name.', password: password && tooShort(password) });
    const { invitation } = await api.users.createUser({ name, validS: BigInt(validS), ...accessFrom(name, access) });
    // The user exists now, and the invitation must be shown whatever happens.
    const failure =
      password &&
      (await api.users.setPassword({ name, password }).then(
        () => '',
        (error) => error,
      ));
    done();
    open(
      <Report title={`${name} was added`}>
        <Failure error={failure} tone="warn" />
        <p>
          {password && !failure
            ? `${name} can log in here with the password, and turn on two-factor authentication under Settings.`
            : `${name} has no password for this page yet.`}
        </p>
        <Copy label="Login for the command line (secret, shown once)" text={`plasmavmc login ${invitation}`} />
      </Report>,
    );
  }
  return (
    <FormDialog title="New user" form={form} action="Add" send={send}>
      <Field label="Name" {...form.field('name')} />
      <Field
        label="Password"
        secret="new-password"
        hint="At least 8 characters. Leave empty if they use only the command line."
        {...form.field('password')}
      />
      <AccessFields name={form.values.name} form={form} />
      <Field label="Expires" options={VALIDITIES} {...form.field('validS')} />
    </FormDialog>
  );
}

function EditUser({ user, done }: { user: User; done: () => void }) {
  const form = useForm(accessValues(user));
  const send = (access: Access) =>
    api.users.updateUser({ name: user.name, removeLimits: true, ...accessFrom(user.name, access) }).then(done);
  return (
    <FormDialog title={`Role and limits of ${user.name}`} form={form} action="Save" send={send}>
      <p>If the role or the label changes, the user has to log in again.</p>
      <AccessFields name={user.name} form={form} />
    </FormDialog>
  );
}

const needsPassword = (name: string) => name === me.value?.name && me.value.hasPassword;

export function Password({ name }: { name: string }) {
  const form = useForm({ current_password: '', password: '' });
  async function send({ current_password: currentPassword, password }: typeof form.values) {
    Mistakes.check({ password: tooShort(password) });
    await api.users.setPassword({ name, password, currentPassword });
    await identify();
  }
  return (
    <FormDialog title={`Set password for ${name}`} form={form} action="Set" send={send}>
      {needsPassword(name) && (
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

function QrCode({ text }: { text: string }) {
  const { size, data } = encode(text, { border: 4 });
  const squares = data.flatMap((row, y) => row.map((isDark, x) => (isDark ? `M${x} ${y}h1v1h-1z` : '')));
  return (
    <svg class="qr" viewBox={`0 0 ${size} ${size}`} role="img" aria-label="QR code with the secret">
      <path d={squares.join('')} />
    </svg>
  );
}

/** Turns two-factor authentication on with the proposed secret, or without one, off. */
export function TwoFactor({ name, proposed }: { name: string; proposed?: { secret: string; uri: string } }) {
  const form = useForm({ current_password: '', totp_code: '' });
  async function send({ current_password: currentPassword, totp_code: totpCode }: typeof form.values) {
    await api.users.setTotp({ name, secret: proposed?.secret, totpCode, currentPassword });
    await identify();
    announce(`Two-factor authentication is ${proposed ? 'on' : 'off'} for ${name}.`);
  }
  const action = proposed ? 'Turn on' : 'Turn off';
  return (
    <FormDialog
      title={`${action} two-factor authentication for ${name}`}
      form={form}
      action={action}
      send={send}
      isDangerous={!proposed}
    >
      <p>
        {proposed
          ? 'Scan this with an authenticator app. If you lose the app, an admin can turn it off again.'
          : 'The password alone will then be enough to log in.'}
      </p>
      {proposed && (
        <>
          <QrCode text={proposed.uri} />
          <Copy label="Or type this secret into the app" text={proposed.secret} />
          <Field label="Code from the app" autocomplete="one-time-code" {...form.field('totp_code')} />
        </>
      )}
      {needsPassword(name) && (
        <Field label="Current password" secret="current-password" {...form.field('current_password')} />
      )}
    </FormDialog>
  );
}

function NewToken({ name, role }: { name: string; role: Role }) {
  const form = useForm({ token: '', role: `${role}`, validS: '31536000', current_password: '' });
  async function send({ token, role, validS, current_password: currentPassword }: typeof form.values) {
    Mistakes.check({ token: !token && 'Enter a name.' });
    const request = { name, token, role: Number(role), validS: BigInt(validS), currentPassword };
    const { secret, caCertificate } = await api.users.createApiToken(request);
    open(
      <Report title={`Token ${token} was created`} isWide>
        <Copy label="Token (secret, shown once)" text={secret} />
        <Copy label="Certificate of the cluster, to save as ca.pem" text={caCertificate} />
      </Report>,
    );
  }
  const roles = ROLES.filter(([value]) => Number(value) <= role);
  return (
    <FormDialog title={`New API token for ${name}`} form={form} action="Create" send={send}>
      <Field label="Token name" hint="Such as the program that uses it: ansible." {...form.field('token')} />
      <Field label="Role" options={roles} {...form.field('role')} />
      <Field label="Expires" options={VALIDITIES} {...form.field('validS')} />
      {needsPassword(name) && (
        <Field label="Current password" secret="current-password" {...form.field('current_password')} />
      )}
    </FormDialog>
  );
}

export function Tokens({ name, role }: { name: string; role: Role }) {
  const loaded = useLoaded(() => api.users.listApiTokens({ name }));
  const revoke = (token: string) =>
    confirm(`Revoke ${token}?`, 'Programs that use this token lose access immediately.', 'Revoke', async () => {
      await api.users.deleteApiToken({ name, token });
      open(<Tokens name={name} role={role} />);
    });
  return (
    <Report title={`API tokens of ${name}`} isWide>
      <Waiting {...loaded} />
      <Table<ApiToken>
        label="API tokens"
        items={loaded.data?.tokens}
        keyOf={({ name }) => name}
        empty={<p>No tokens yet. Ansible, OpenTofu, Prometheus and scripts each need one.</p>}
        columns={{
          Name: ({ name }) => name,
          Role: ({ role }) => Role[role].toLowerCase(),
          Expires: ({ expiresAtMs }) => (expiresAtMs ? time(expiresAtMs) : 'never'),
          Actions: ({ name }) => <button onClick={() => revoke(name)}>Revoke {name}…</button>,
        }}
      />
      <Button kind="primary" icon={Plus} onClick={() => open(<NewToken name={name} role={role} />)}>
        New token…
      </Button>{' '}
    </Report>
  );
}

function removalText({ role, only, expiresAtMs }: User): string {
  const removed = [
    `role ${Role[role].toLowerCase()}`,
    only && `VMs: ${describeLimits(only)}`,
    only?.networks.length && `networks: ${only.networks.join(', ')}`,
    only?.ports && `host ports: ${only.ports}`,
    expiresAtMs && `expires: ${time(expiresAtMs)}`,
  ].filter(Boolean);
  return `The user loses access immediately. Their VMs are kept.
    These settings are removed too, so note them if you want to add the user again: ${removed.join('; ')}.`;
}

export function Users() {
  const loaded = useLoaded(() => api.users.listUsers({}));
  const remove = (user: User) =>
    confirm(`Remove ${user.name}?`, removalText(user), 'Remove', () =>
      api.users.deleteUser({ name: user.name }).then(loaded.reload),
    );
  const actions = (user: User) => [
    { label: 'Role and limits…', icon: Pencil, run: () => open(<EditUser user={user} done={loaded.reload} />) },
    { label: 'Set password…', icon: KeyRound, run: () => open(<Password name={user.name} />) },
    { label: 'API tokens…', icon: Bot, run: () => open(<Tokens name={user.name} role={user.role} />) },
    user.hasTotp && { label: 'Turn off two-factor…', icon: ShieldOff, run: () => open(<TwoFactor name={user.name} />) },
    { label: 'Remove…', icon: Trash2, run: () => remove(user), isDangerous: true },
  ];
  const add = (text: string) => (
    <Button kind="primary" icon={Plus} onClick={() => open(<NewUser done={loaded.reload} />)}>
      {text}
    </Button>
  );
  return (
    <>
      <Heading title="Users">{isAdmin.value && add('New user')}</Heading>
      <Waiting {...loaded} />
      <Table<User>
        label="Users"
        items={loaded.data?.users}
        keyOf={({ name }) => name}
        empty={
          <Empty icon={UsersIcon} text="No users yet. Add one to log in with a password.">
            {add('Add the first user')}
          </Empty>
        }
        columns={{
          Name: ({ name }) => name,
          Role: ({ role }) => Role[role].toLowerCase(),
          VMs: ({ only }) => describeLimits(only),
          Password: ({ hasPassword, isFromOidc }) => (isFromOidc ? 'single sign-on' : hasPassword ? 'set' : 'none'),
          'Two-factor': ({ hasTotp }) => <State of={hasTotp ? ['on', 'good'] : ['off', 'off']} />,
          Expires: ({ expiresAtMs }) => (expiresAtMs ? time(expiresAtMs) : 'never'),
          Actions: (user) => <Menu label={`Actions for ${user.name}`} actions={actions(user)} />,
        }}
      />
    </>
  );
}
