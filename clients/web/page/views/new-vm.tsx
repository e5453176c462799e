// A new VM in one form. Beside it: the same as a command, and as a file for `plasmavmc apply`.
import { signal, useSignal } from '@preact/signals';
import { useRef } from 'preact/hooks';
import { api, pause } from '../api';
import { hosts, isUnderWay, operations, rows } from '../cluster';
import { lines, parseSize, typedSize } from '../format';
import { Host_State } from '../gen/host_pb';
import { type Operation, Operation_State } from '../gen/operation_pb';
import { AgentPolicy, Firmware, GuestOs } from '../gen/spec_pb';
import type { VmDefaults } from '../gen/vm_pb';
import { open } from '../parts/dialog';
import { Check, Field, Form, Mistakes, asOptions, useForm } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Copy, Heading } from '../parts/show';
import { go } from '../route';
import { explain, sentence } from '../words';
import { me } from '../session';
import { UploadImage } from './images';
import { networkOption } from './networks';
import { Progress } from './tasks/details';
import { LABELS_HINT, NAME_RULE, mistakesIn, parseLabels, wrongKeys, wrongSize } from './vm/fields';

const DEFAULTS = {
  name: '',
  image: '',
  vcpus: '',
  memory: '',
  size: '',
  network: '',
  keys: '',
  pool: 'default',
  host: '',
  replicas: '',
  uefi: '',
  tpm: '',
  windows: '',
  labels: '',
};
/** The field of the form for a field of the request. */
const FIELDS: [RegExp, keyof Values][] = [
  [/^name/, 'name'],
  [/^vcpus/, 'vcpus'],
  [/^memory/, 'memory'],
  [/size_mb$/, 'size'],
  [/image$|iso$/, 'image'],
  [/pool$/, 'pool'],
  [/^nics/, 'network'],
  [/^cloud_init/, 'keys'],
  [/^replicas/, 'replicas'],
  [/^affinity/, 'host'],
  [/^labels/, 'labels'],
];
const SHOWN_WITHIN_MS = 5000;

type Values = typeof DEFAULTS;

const draft = signal<Partial<Values>>({});

export function createVmFrom(image: string) {
  draft.value = { ...draft.value, image };
  go('new');
}

function requestFor(
  { name, image, vcpus, memory, size, network, keys, pool, host, replicas, uefi, tpm, windows, labels }: Values,
  isIso: boolean,
  advice?: VmDefaults,
) {
  const location = { location: { case: 'volume', value: { pool, volume: `${name}-root` } } } as const;
  return {
    name,
    vcpus: Number(vcpus),
    memoryMb: parseSize(memory),
    replicas: Number(replicas),
    affinity: host ? { preferHosts: [host] } : undefined,
    labels: parseLabels(labels),
    os: windows ? GuestOs.WINDOWS : GuestOs.OTHER,
    firmware: uefi ? advice?.firmware || Firmware.UEFI : Firmware.BIOS,
    tpm: !!tpm,
    disks: [{ name: 'root', location, sizeMb: parseSize(size), image: isIso ? '' : image }],
    cdroms: isIso ? [image, advice?.driversIso].flatMap((iso, at) => (iso ? [{ name: `cd${at}`, iso }] : [])) : [],
    nics: [{ name: 'net0', network: { case: 'named', value: network } as const }],
    // What is installed from an ISO has no agent, and has to be shut down all the same.
    agent: isIso ? AgentPolicy.OPTIONAL : advice?.agent,
    cloudInit: isIso || advice?.lacksCloudInit ? undefined : { sshKeys: lines(keys) },
  };
}

function commandFor(values: Values, defaults: Values, isIso: boolean): string {
  const quoted = (text: string) => (/^[\w.=/-]+$/.test(text) ? text : `'${text.replaceAll("'", "'\\''")}'`);
  const flag = (name: string, value: string) => `--${name} ${quoted(value)}`;
  const changed = (['vcpus', 'memory', 'pool', 'replicas'] as const).filter((name) => values[name] !== defaults[name]);
  const words = [
    `plasmavmc vm create ${quoted(values.name || 'NAME')}`,
    flag(isIso ? 'iso' : 'image', values.image),
    flag('size', values.size),
    ...changed.map((name) => flag(name, values[name])),
    values.network !== defaults.network && flag('nic', `network=${values.network}`),
    values.host && flag('prefer-host', values.host),
    values.windows && '--os windows',
    values.uefi && !defaults.uefi && '--uefi',
    values.tpm && !defaults.tpm && '--tpm',
    isIso && flag('agent', 'optional'),
    ...Object.entries(parseLabels(values.labels)).map((label) => flag('label', label.join('='))),
    ...lines(isIso ? '' : values.keys).map((key) => flag('ssh-key', key)),
  ];
  return words.filter(Boolean).join(' ');
}

function fileFor(values: Values, isIso: boolean, isMissing: boolean): string {
  const [name, keys, labels] = [values.name || 'NAME', lines(isIso ? '' : values.keys), parseLabels(values.labels)];
  const location = values.pool === DEFAULTS.pool ? '' : `, location: {volume: {pool: ${values.pool}}}`;
  const fields = [
    `vcpus: ${values.vcpus}`,
    `memory_mb: ${parseSize(values.memory) ?? values.memory}`,
    `disks:\n      root: {${isIso ? '' : `image: ${values.image}, `}size_mb: ${parseSize(values.size) ?? values.size}${location}}`,
    isIso && `cdroms:\n      cd0: {iso: ${values.image}}${values.windows && '\n      cd1: {iso: virtio-win}'}`,
    `nics:\n      net0: {named: ${values.network}}`,
    values.replicas && `replicas: ${values.replicas}`,
    values.host && `affinity: {prefer_hosts: [${values.host}]}`,
    values.windows && 'os: windows',
    values.uefi && `firmware: ${values.windows ? 'uefi_secure_boot' : 'uefi'}`,
    values.tpm && 'tpm: true',
    isIso && 'agent: optional',
    lines(values.labels).length && `labels: ${JSON.stringify(labels)}`,
    keys.length && `cloud_init:\n      ssh_keys: ${JSON.stringify(keys)}`,
  ];
  const pulled = [isMissing && values.image, isIso && values.windows && 'virtio-win'].filter(Boolean);
  const images = pulled.length ? `images:\n${pulled.map((image) => `  ${image}: {}\n`).join('')}` : '';
  return `environment: ${name}\n${images}vms:\n  ${name}:\n    ${fields.filter(Boolean).join('\n    ')}`;
}

async function choices() {
  const [{ images }, { offers }, { networks }, { sshKeys }] = await Promise.all([
    api.images.listImages({}),
    api.images.listOffers({}),
    api.networks.listNetworks({}),
    api.cluster.setSshKeys({}),
  ]);
  const allowed = me.value?.only?.networks;
  return {
    images,
    offers: offers.filter((offer) => images.every(({ name }) => name !== offer.name)),
    networks: networks.filter(({ name }) => !allowed || (allowed.length ? allowed : ['private']).includes(name)),
    sshKeys,
  };
}

const valuesFor = (advice?: VmDefaults): Values =>
  !advice
    ? DEFAULTS
    : {
        ...DEFAULTS,
        vcpus: `${advice.vcpus}`,
        memory: typedSize(advice.memoryMb),
        size: typedSize(advice.diskMb),
        network: advice.network,
        uefi: advice.firmware ? 'yes' : '',
        tpm: advice.tpm ? 'yes' : '',
      };

export function NewVm() {
  const loaded = useLoaded(choices, [operations.value.find((it) => it.image && !isUnderWay(it))?.id], 30_000);
  const { images = [], offers = [], networks = [], sshKeys = [] } = loaded.data ?? {};
  const first = images.find(({ iso }) => !iso) ?? offers.find(({ name }) => name.startsWith('debian')) ?? offers[0];
  const asked = { image: draft.value.image ?? first?.name, os: draft.value.windows ? GuestOs.WINDOWS : GuestOs.OTHER };
  const advised = useLoaded(() => api.vms.getVmDefaults(asked), [asked.image, asked.os]);
  const advice = advised.data;
  const defaults = valuesFor(advice);
  const network = networks.find(({ name }) => name === defaults.network) ?? networks[0];
  const form = useForm(
    { ...defaults, image: first?.name ?? '', network: network?.name ?? '' },
    (path) => FIELDS.find(([pattern]) => pattern.test(path))?.[1],
    draft,
  );
  const image = images.find(({ name }) => name === form.values.image);
  const isIso = !!(image ?? offers.find(({ name }) => name === form.values.image))?.iso;
  const pools = new Set(hosts.value.flatMap(({ state, pools }) => (state === Host_State.FENCED ? [] : pools)));
  const hostNames = hosts.value.flatMap(({ name, state }) => (state === Host_State.WITNESS ? [] : [name]));
  const pull = useSignal<Operation>();
  // If the answer is lost, the same request does not make a second VM.
  const sent = useRef({ values: '', requestId: '' });

  /** Shows the progress while the cluster pulls the image, until the VM exists. */
  async function awaitImage(id: string) {
    const isCreated = ({ items }: Operation) =>
      items.some(({ action, state }) => action === 'create' && state === Operation_State.DONE);
    try {
      do {
        await pause(pull.value ? 500 : 0);
        pull.value = await api.operations.getOperation({ id });
      } while (isUnderWay(pull.value) && !isCreated(pull.value));
      if (isCreated(pull.value)) return;
      sent.current.values = '';
      Mistakes.check({
        image: `The VM was not created. ${pull.value.error ? explain(pull.value.error).text : 'It was cancelled.'}`,
      });
    } finally {
      pull.value = undefined;
    }
  }

  async function send(values: Values) {
    const isRepeated = sent.current.values === JSON.stringify(values);
    const isTaken = !isRepeated && rows.value.some(({ vm }) => vm.value.name === values.name && !vm.value.deleting);
    const unusable = networks.find(({ name, hosts }) => name === values.network && !hosts.length);
    Mistakes.check({
      ...mistakesIn(values),
      ...(isTaken && { name: 'A VM with this name already exists.' }),
      size: wrongSize(values.size),
      network: unusable && `No host has the bridge ${unusable.bridge} that this network needs: set it up first.`,
      keys: !isIso && wrongKeys(values.keys),
    });
    if (!isRepeated) sent.current = { values: JSON.stringify(values), requestId: crypto.randomUUID() };
    const request = {
      ...requestFor(values, isIso, await api.vms.getVmDefaults(asked)),
      requestId: sent.current.requestId,
    };
    const { id, spec, operation } = await api.vms.createVm(request);
    if (!spec) await awaitImage(operation);
    for (let ms = 0; ms < SHOWN_WITHIN_MS && rows.value.every((row) => row.id !== id); ms += 25) await pause(25);
    if (location.hash === '#/new') go(`vms/${id}${isIso ? '/console' : ''}`);
  }

  const keysHint = sshKeys.length
    ? 'Leave empty to use the cluster’s SSH keys.'
    : 'Paste the contents of ~/.ssh/id_ed25519.pub.';
  return (
    <>
      <Heading title="New VM" />
      <Waiting {...(loaded.data ? advised : loaded)} />
      {loaded.data && advice && (
        <div class="columns even">
          <div class="card">
            <Form form={form} action="Create and start" send={send}>
              <Field label="Name" hint={NAME_RULE} {...form.field('name')} />
              <Field
                label="Image"
                hint={
                  image
                    ? isIso
                      ? 'The VM starts the installer. Complete it on the Console tab.'
                      : ''
                    : 'The image is downloaded from its publisher first.'
                }
                {...form.field('image')}
                options={[
                  ...images.map(({ name, iso }) => [name, iso ? `${name} (ISO)` : name] as const),
                  ...offers.map(({ name, title }) => [name, `${title} (download)`] as const),
                ]}
              />
              <p>
                <button type="button" class="link" onClick={() => open(<UploadImage done={form.field('image').set} />)}>
                  Upload an ISO or a disk image…
                </button>
              </p>
              {(image || form.values.windows) && (
                <Check
                  label="Windows"
                  hint="With Secure Boot, a TPM, and for an installation, a disc with drivers."
                  {...form.field('windows')}
                />
              )}
              {advice.nextStep && <p class="muted">When it runs: {sentence(advice.nextStep)}</p>}
              <div class="row">
                <Field label="vCPUs" {...form.field('vcpus')} />
                <Field label="Memory" hint="Such as 512M or 4G." {...form.field('memory')} />
                <Field label="Disk" hint="Such as 32G." {...form.field('size')} />
              </div>
              <Field label="Network" options={networks.map(networkOption)} {...form.field('network')} />
              {!isIso && !advice.lacksCloudInit && (
                <Field label="SSH keys" rows={3} hint={keysHint} {...form.field('keys')} />
              )}
              {!isIso && !advice.lacksCloudInit && !sshKeys.length && !lines(form.values.keys).length && (
                <p class="banner warn">
                  Without a key, you cannot log in at first: this image has no password. Once its guest agent responds,
                  you can add a key or set a password on the Summary tab.
                </p>
              )}
              <details>
                <summary>Advanced</summary>
                <div class="row">
                  <Field label="Pool" options={[...pools].map((name) => [name, name])} {...form.field('pool')} />
                  <Field
                    label="Disk replication"
                    hint="With a replica, TRIM works only for Linux on SCSI."
                    options={[
                      ['', 'automatic (if space allows)'],
                      ['2', 'on'],
                      ['1', 'off'],
                    ]}
                    {...form.field('replicas')}
                  />
                </div>
                <p>
                  <a href="/docs/REPLICAS.html#what-a-replica-costs" target="_blank">
                    What a replica costs
                  </a>
                </p>
                <Field
                  label="Preferred host"
                  options={asOptions(hostNames, 'automatic')}
                  hint="It starts there if it fits. If that host fails, it restarts on another one."
                  {...form.field('host')}
                />
                <Check label="UEFI instead of BIOS" {...form.field('uefi')} />
                <Check
                  label="TPM 2.0"
                  hint="Keep the recovery keys of encrypted disks: a failover can lose the last changes to the TPM."
                  {...form.field('tpm')}
                />
                <Field label="Labels" rows={2} hint={LABELS_HINT} {...form.field('labels')} />
              </details>
              {pull.value && (
                <p class="toolbar" role="status">
                  Image <Progress of={pull.value} />
                </p>
              )}
            </Form>
          </div>
          <div>
            <Copy label="Equivalent command" text={commandFor(form.values, defaults, isIso)} />
            <Copy label="Equivalent file for plasmavmc apply" text={fileFor(form.values, isIso, !image)} />
          </div>
        </div>
      )}
    </>
  );
}
