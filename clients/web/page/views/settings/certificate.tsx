// The certificate that the hosts show to browsers.
import { useSignal } from '@preact/signals';
import { Lock, RefreshCw, Trash2, Upload } from 'lucide';
import { api, maskOf } from '../../api';
import { hosts } from '../../cluster';
import { lines, time } from '../../format';
import { type AcmeSettings, AcmeSettings_Challenge as Challenge } from '../../gen/certificate_pb';
import { attempt } from '../../notices';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Check, Field, FileField, Mistakes, numbered, useForm, wrongNumber } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { Menu } from '../../parts/menu';
import { Button, Chips, Facts, Section, State } from '../../parts/show';
import { leaveFor } from '../../session';
import { sentence } from '../../words';

const CHALLENGES = numbered({
  [Challenge.HTTP_01]: 'HTTP: the hosts are reachable on port 80',
  [Challenge.DNS_01]: 'DNS: a script on the hosts sets a TXT record',
});

function Acme({ known, done }: { known?: AcmeSettings; done: () => void }) {
  const form = useForm({
    names: known?.names.join('\n') ?? '',
    challenge: `${known?.challenge ?? Challenge.HTTP_01}`,
    email: known?.email ?? '',
    directory_url: known?.directoryUrl ?? '',
    http_port: `${known?.httpPort || 80}`,
    accept_terms: '',
  });
  const isDns = form.values.challenge === `${Challenge.DNS_01}`;
  async function send(values: typeof form.values) {
    Mistakes.check({
      http_port: wrongNumber(values.http_port, 65_535, 1),
      accept_terms: !values.accept_terms && 'The authority requires this.',
    });
    const acme = {
      names: lines(values.names),
      challenge: Number(values.challenge),
      email: values.email.trim(),
      directoryUrl: values.directory_url.trim(),
      httpPort: Number(values.http_port),
    };
    await api.certificate.setCertificate({ acme, acceptTerms: true, updateMask: maskOf(acme) }).then(done);
  }
  return (
    <FormDialog title="Order a certificate (ACME)" form={form} action="Order" send={send}>
      <Field
        label="DNS names"
        rows={3}
        hint={`One per line, for each host: ${hosts.value[0]?.name}.example.org. Or, with DNS validation, *.example.org.`}
        {...form.field('names')}
      />
      <Field
        label="Validation"
        options={CHALLENGES}
        hint={isDns ? 'Install the script as /etc/plasmavmc/acme-dns-hook on every host.' : ''}
        {...form.field('challenge')}
      />
      <Field label="Email" hint="Optional." {...form.field('email')} />
      <details>
        <summary>Advanced</summary>
        <Field label="ACME directory" hint="Leave empty for Let’s Encrypt." {...form.field('directory_url')} />
        {!isDns && (
          <Field
            label="HTTP port"
            hint="If your router forwards port 80 to another one."
            {...form.field('http_port')}
          />
        )}
      </details>
      <Check label="I accept the terms of service of the certificate authority" {...form.field('accept_terms')} />
    </FormDialog>
  );
}

function OwnCertificate({ done }: { done: () => void }) {
  const [form, chain, key] = [useForm({ chain: '', key: '' }), useSignal<File>(), useSignal<File>()];
  async function send() {
    Mistakes.check({ chain: !chain.value?.size && 'Choose a file.', key: !key.value?.size && 'Choose a file.' });
    await api.certificate
      .setCertificate({ chainPem: await chain.value?.text(), keyPem: await key.value?.text() })
      .then(done);
  }
  return (
    <FormDialog title="Upload a certificate" form={form} action="Upload" send={send}>
      <p>All hosts use it for the names in it. You are warned three weeks before it expires.</p>
      <FileField
        label="Certificate"
        hint="PEM, followed by its intermediates."
        file={chain}
        problem={form.field('chain').problem}
      />
      <FileField label="Private key" hint="PEM, not encrypted." file={key} problem={form.field('key').problem} />
    </FormDialog>
  );
}

export function CertificateSettings() {
  const loaded = useLoaded(() => api.certificate.getCertificate({}), [], 1500);
  if (!loaded.data) return <Waiting {...loaded} />;
  const { names, issuer, expiresAtMs, acme, isOrdering, problem, hostNames } = loaded.data;
  const remove = () =>
    confirm(
      'Remove the certificate?',
      'Its public names stop working. Open the page at a host’s IP address, and accept the browser’s warning.',
      'Remove',
      () => api.certificate.setCertificate({}).then(loaded.reload),
    );
  const actions = [
    !!acme && {
      label: 'Renew now',
      icon: RefreshCw,
      run: () => attempt('renew the certificate', () => api.certificate.renewCertificate({})),
    },
    (!!acme || names.length > 0) && { label: 'Remove…', icon: Trash2, run: remove, isDangerous: true },
  ];
  const unnamed = hosts.value.filter(({ name }) => !hostNames[name]).map(({ name }) => name);
  const facts = {
    Names: names.length > 0 && <Chips of={names} />,
    Issuer: issuer,
    Expires: expiresAtMs > 0 && time(expiresAtMs),
    Renewal: isOrdering ? <State of={['ordering now…', 'busy']} /> : acme ? 'automatic' : names.length > 0 && 'manual',
    'Open at':
      names.length > 0 &&
      hosts.value
        .filter(({ name }) => hostNames[name])
        .map(({ webAddress }) => (
          <div>
            <button class="link" onClick={() => leaveFor(`https://${webAddress}`)}>
              {webAddress}
            </button>
          </div>
        )),
  };
  return (
    <Section title="Certificate" icon={Lock} actions={<Menu label="More actions" actions={actions} />}>
      <Waiting {...loaded} />
      {!names.length && (
        <p>
          The hosts use the cluster’s own certificate, so browsers show a warning. With a domain name, you can get one
          that they trust.
        </p>
      )}
      {problem && (
        <p class="banner bad" role="alert">
          {sentence(problem)} The order is repeated every 15 minutes.
        </p>
      )}
      {names.length > 0 && unnamed.length > 0 && (
        <p class="banner warn">
          No name begins with {unnamed.join(' or ')}, so this page cannot continue there without a warning.
        </p>
      )}
      <Facts of={facts} />
      <div class="buttons">
        <Button kind="primary" onClick={() => open(<Acme known={acme} done={loaded.reload} />)}>
          {acme ? 'Change the order…' : 'Order from Let’s Encrypt…'}
        </Button>
        <Button icon={Upload} onClick={() => open(<OwnCertificate done={loaded.reload} />)}>
          Upload your own…
        </Button>
      </div>
    </Section>
  );
}
