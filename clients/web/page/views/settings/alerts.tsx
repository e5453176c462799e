import { Bell } from 'lucide';
import { api, maskOf } from '../../api';
import { lines } from '../../format';
import type { Alerts } from '../../gen/alert_pb';
import { Field, Form, Mistakes, useForm } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { Section } from '../../parts/show';
import { sentence } from '../../words';

export function AlertSettings() {
  const loaded = useLoaded(() => api.alerts.getAlerts({}));
  return (
    <Section title="Alerts" icon={Bell}>
      <p class="muted">
        Sent on host failure, quorum loss, out-of-sync replicas, low pool space, VM failure and clock skew, and again
        when the problem is resolved.
      </p>
      <Waiting {...loaded} />
      {loaded.data && <AlertForm alerts={loaded.data} done={loaded.reload} />}
    </Section>
  );
}

const shortened = (site: string) => site && `${site}/…`;

function AlertForm({ alerts, done }: { alerts: Alerts; done: () => void }) {
  const { server = '', user = '', from = '', to = [] } = alerts.mail ?? {};
  const stored = {
    webhook: shortened(alerts.webhook),
    ntfy: shortened(alerts.ntfy),
    heartbeat: shortened(alerts.heartbeat),
    server,
    user,
    password: '',
    from,
    to: to.join('\n'),
  };
  const form = useForm(stored, (path) => path.replace('mail.', ''));
  async function send({ webhook, ntfy, heartbeat, to, password, ...account }: typeof stored) {
    // The server does not show a whole address, so one is sent only if it was replaced.
    const urls = Object.entries({ webhook, ntfy, heartbeat }).filter(([name, url]) => url !== stored[name as 'ntfy']);
    Mistakes.check(Object.fromEntries(urls.map(([name, url]) => [name, url.includes('…') && 'Enter the full URL.'])));
    const mail = { ...account, password: password || undefined, to: lines(to) };
    const set = await api.alerts.setAlerts({
      ...Object.fromEntries(urls.map(([name, url]) => [name, url.trim()])),
      mail,
      updateMask: maskOf(mail),
    });
    done();
    if (!set.webhook && !set.mail && !set.ntfy && !set.heartbeat) return 'Saved. No alert destination is configured.';
    await api.alerts.testAlerts({});
    return 'Saved, and a test message was sent.';
  }
  return (
    <Form form={form} action="Save and send a test" send={send}>
      {alerts.open.map((text) => (
        <p class="banner warn">Open alert: {sentence(text)}</p>
      ))}
      {[alerts.problem, alerts.heartbeatProblem].map((text) => text && <p class="banner warn">{sentence(text)}</p>)}
      <Field label="ntfy topic" hint="Its URL, such as https://ntfy.sh/my-secret-topic." {...form.field('ntfy')} />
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
      <Field
        label="Heartbeat"
        hint="The URL of an outside monitor, called every minute. That monitor tells you when all hosts are down."
        {...form.field('heartbeat')}
      />
    </Form>
  );
}
