import { api, sentence } from '../api';
import { status } from '../cluster';
import { lines } from '../format';
import type { Alerts } from '../gen/alert_pb';
import { Role } from '../gen/user_pb';
import { open } from '../parts/dialog';
import { Field, Form, Mistakes, useForm } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Facts, Heading } from '../parts/show';
import { isAdmin, me } from '../session';
import { Password } from './users';

export function Settings() {
  const { name = '', role = Role.VIEWER, only } = me.value ?? {};
  return (
    <>
      <Heading title="Settings" />
      <div class="columns even">
        {isAdmin.value && <AlertSettings />}
        <div>
          <section class="card">
            <h2>Account</h2>
            <Facts
              of={{
                Name: name,
                Role: Role[role].toLowerCase(),
                VMs: only && `only ${only.key}=${only.value}`,
                Server: (
                  <>
                    {status.value?.answeredBy}, version {status.value?.version} (<a href="/licenses.txt">licenses</a>)
                  </>
                ),
              }}
            />
            {/* Root has no password here, and a space in its name. */}
            {!name.includes(' ') && <button onClick={() => open(<Password name={name} />)}>Set your password…</button>}
          </section>
          {isAdmin.value && (
            <>
              <SshKeys />
              <Timings />
              <Balancing />
            </>
          )}
        </div>
      </div>
    </>
  );
}

function AlertSettings() {
  const loaded = useLoaded(() => api.alerts.getAlerts({}));
  return (
    <section class="card">
      <h2>Alerts</h2>
      <p class="muted">
        Sent on host failure, quorum loss, out-of-sync replicas, low pool space, VM failure and clock skew, and again
        when the problem is resolved.
      </p>
      <Waiting {...loaded} />
      {loaded.data && <AlertForm alerts={loaded.data} done={loaded.reload} />}
    </section>
  );
}

function AlertForm({ alerts, done }: { alerts: Alerts; done: () => void }) {
  const { server = '', user = '', from = '', to = [] } = alerts.mail ?? {};
  const stored = {
    webhook: alerts.webhook && `${alerts.webhook}/…`,
    server,
    user,
    password: '',
    from,
    to: to.join('\n'),
  };
  const form = useForm(stored, (path) => path.replace('mail.', ''));
  async function send({ webhook, to, ...mail }: typeof stored) {
    // The server does not show the whole address, so it is sent only if it was replaced.
    const isNew = webhook !== stored.webhook;
    Mistakes.check({ webhook: isNew && webhook.includes('…') && 'Enter the full URL.' });
    const set = await api.alerts.setAlerts({
      webhook: isNew ? webhook.trim() : undefined,
      mail: { ...mail, to: lines(to) },
    });
    done();
    if (!set.webhook && !set.mail) return 'Saved. No alert destination is configured.';
    await api.alerts.testAlerts({});
    return 'Saved, and a test message was sent.';
  }
  return (
    <Form form={form} action="Save and send a test" send={send}>
      {alerts.problem && <p class="banner warn">{sentence(alerts.problem)}</p>}
      <Field
        label="Webhook"
        hint="Receives JSON compatible with Slack, Discord, Mattermost and Gotify."
        {...form.field('webhook')}
      />
      <Field
        label="Mail server"
        hint="smtps://HOST, smtp://HOST:587?tls=required, or smtp://HOST without encryption."
        {...form.field('server')}
      />
      <div class="row">
        <Field label="Mail user" {...form.field('user')} />
        <Field
          label="Mail password"
          secret="new-password"
          hint={user && 'Leave empty to keep the current password.'}
          {...form.field('password')}
        />
      </div>
      <Field label="From" {...form.field('from')} />
      <Field label="To" rows={2} hint="One address per line." {...form.field('to')} />
    </Form>
  );
}

function SshKeys() {
  const loaded = useLoaded(() => api.cluster.setSshKeys({}), [], 30_000);
  const stored = loaded.data?.sshKeys ?? [];
  const form = useForm({ keys: stored.join('\n') }, () => 'keys');
  async function send({ keys }: typeof form.values) {
    const without = (all: string[], others: string[]) => all.filter((key) => !others.includes(key));
    await api.cluster.setSshKeys({ add: without(lines(keys), stored), remove: without(stored, lines(keys)) });
    loaded.reload();
    return 'Saved.';
  }
  return (
    <section class="card">
      <h2>SSH keys</h2>
      <Form form={form} action="Save keys" send={send}>
        <Field label="Public keys" rows={3} hint="Default keys for new VMs." {...form.field('keys')} />
      </Form>
    </section>
  );
}

function Timings() {
  const seconds = (ms = 0n) => `${Number(ms) / 1000}`;
  const { heartbeatMs, freezeAfterMs, failoverAfterMs } = status.value ?? {};
  const stored = {
    heartbeat: seconds(heartbeatMs),
    freeze: seconds(freezeAfterMs),
    failover: seconds(failoverAfterMs),
  };
  const form = useForm(stored, () => undefined);
  async function send(values: typeof stored) {
    Mistakes.check(
      Object.fromEntries(
        Object.entries(values).map(([name, text]) => [
          name,
          !/^\d{1,6}(\.\d+)?$/.test(text) && 'Enter a number of seconds.',
        ]),
      ),
    );
    const ms = (text: string) => BigInt(Math.round(Number(text) * 1000));
    await api.cluster.setTimings({
      heartbeatMs: ms(values.heartbeat),
      freezeAfterMs: ms(values.freeze),
      failoverAfterMs: ms(values.failover),
    });
    return 'Saved.';
  }
  return (
    <section class="card">
      <h2>Failover</h2>
      <p class="muted">
        All values are in seconds. A host that loses contact freezes its HA VMs before other hosts restart them. “Fail
        over after” must exceed “Freeze after” by at least 25 % and at least 1 second.
      </p>
      <Form form={form} action="Save timings" send={send}>
        <div class="row">
          <Field label="Heartbeat interval" {...form.field('heartbeat')} />
          <Field label="Freeze after" {...form.field('freeze')} />
          <Field label="Fail over after" {...form.field('failover')} />
        </div>
      </Form>
    </section>
  );
}

function Balancing() {
  const loaded = useLoaded(() => api.hosts.planBalance({}), [], 30_000);
  const form = useForm({ moves: `${loaded.data?.movesPerHour ?? 0}` }, () => 'moves');
  async function send({ moves }: typeof form.values) {
    Mistakes.check({ moves: !/^\d{1,2}$/.test(moves) && 'Enter a number from 0 to 60.' });
    await api.hosts.setBalancing({ movesPerHour: Number(moves) });
    loaded.reload();
    return 'Saved.';
  }
  return (
    <section class="card">
      <h2>Load balancing</h2>
      {loaded.data?.moves.map(({ vm, to, gain }) => (
        <p class="muted">
          Proposed migration: {vm} to {to} ({gain}).
        </p>
      ))}
      <Form form={form} action="Save limit" send={send}>
        <Field
          label="Maximum migrations per hour"
          hint="Set to 0 to disable automatic balancing."
          {...form.field('moves')}
        />
      </Form>
    </section>
  );
}
