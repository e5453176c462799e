// What an admin does to one host, and to all of them.
import { useSignal } from '@preact/signals';
import { useRef } from 'preact/hooks';
import { api } from '../../api';
import { hosts, status } from '../../cluster';
import { words } from '../../format';
import { type Host, Host_State } from '../../gen/host_pb';
import type { Operation } from '../../gen/operation_pb';
import { HostPackage_State, UpgradeService } from '../../gen/upgrade_pb';
import { announce, attempt } from '../../notices';
import { FormDialog, Report, confirm, open } from '../../parts/dialog';
import { Check, Checks, Field, FileField, Mistakes, useForm } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { Copy, State, Table } from '../../parts/show';
import { go } from '../../route';
import { saveFile, sendFile } from '../../transfer';
import { showTask } from '../tasks/details';
import { AfterTheft } from './theft';

const EVACUATION =
  'VMs whose disks are available on another host are live-migrated. The others are shut down until their host is back.';

export const inviteHost = () =>
  attempt('invite a host', async () => open(<Invitation line={(await api.cluster.createToken({})).invitation} />));

function Invitation({ line }: { line: string }) {
  const before = useRef(hosts.value.map(({ id }) => id));
  const joined = hosts.value.find(({ id }) => !before.current.includes(id));
  return (
    <Report title="Add a host">
      <p>
        Install PlasmaVMC on the new host and run this command there. The token can be used once and expires in 1 hour.
        Keep it as secret as a root password.
      </p>
      <Copy label="On the new host" text={`sudo plasmavmc cluster join ${line}`} />
      <p role="status">
        <State of={joined ? [`${joined.name} has joined.`, 'good'] : ['Waiting for the host…', 'busy']} />
      </p>
    </Report>
  );
}

export const downloadReport = ({ id, name }: Host) =>
  attempt(`get the log of ${name}`, async () => {
    const { parts } = await api.hosts.getHostReport({ id });
    const sections = parts.map((part) => `==> ${part.name} <==\n${part.error || part.text}\n`);
    await saveFile(`plasmavmc-${name}.txt`, [{ data: new TextEncoder().encode(sections.join('\n')) }]);
  });

export function SetZone({ host: { id, name, zone } }: { host: Host }) {
  const form = useForm({ zone });
  const send = ({ zone }: typeof form.values) => api.hosts.setHostZone({ id, zone: zone.trim() });
  return (
    <FormDialog title={`Set the zone of ${name}`} form={form} action="Save" send={send}>
      <p>The hosts of a zone may fail together. Voters, replicas and VMs that are kept apart are spread over zones.</p>
      <Field label="Zone" hint="A rack or a room, such as rack1. Leave empty for none." {...form.field('zone')} />
    </FormDialog>
  );
}

function Power({
  title,
  action,
  call,
}: {
  title: string;
  action: string;
  call: (force: boolean) => Promise<Operation>;
}) {
  const form = useForm({ force: '' });
  return (
    <FormDialog title={title} form={form} action={action} send={({ force }) => call(!!force)} isDangerous>
      <p>{EVACUATION}</p>
      <Check label="Continue even if a replica is out of sync, or too few hosts stay online" {...form.field('force')} />
    </FormDialog>
  );
}

export const rebootAll = () =>
  open(
    <Power
      title="Reboot all hosts, one at a time?"
      action="Reboot"
      call={(force) => api.hosts.rebootCluster({ force })}
    />,
  );

export function powerHost({ id, name }: Host, action: 'Reboot' | 'Power off') {
  const call = (force: boolean) => api.hosts.powerHost({ id, force, powerOff: action === 'Power off' });
  open(<Power title={`${action} ${name}?`} action={action} call={call} />);
}

export const shutDownAll = () =>
  confirm(
    'Shut down the cluster?',
    'All VMs are shut down, and all hosts power off. You cannot power them on from this page. The VMs start again when the hosts are back.',
    'Shut down',
    () => api.hosts.shutDownCluster({}),
    { toType: 'shut down' },
  );

export const drain = ({ id, name }: Host) =>
  confirm(
    `Drain ${name}?`,
    'Its VMs move to other hosts without downtime. It then stays in maintenance, and gets no VMs until you activate it.',
    'Drain',
    () => api.hosts.drainHost({ id, maintenance: true }),
    { isDangerous: false },
  );

export function RemoveHost({ host }: { host: Host }) {
  const form = useForm({ dead: '', stolen: '' });
  const isRemoved = useRef(false);
  const isSilent = [Host_State.SILENT, Host_State.FENCED].includes(host.state);
  async function send({ dead, stolen }: typeof form.values) {
    Mistakes.check({ dead: (isSilent || !!stolen) && !dead && 'Confirmation is required.' });
    // If only the second call has failed, the next try repeats only that one.
    if (!isRemoved.current) await api.cluster.removeHost({ id: host.id, dead: !!dead });
    isRemoved.current = true;
    if (stolen) {
      await api.cluster.rotateAuthority({ stolen: true });
      announce('The cluster has a new key.');
    }
    go('hosts');
  }
  return (
    <FormDialog title={`Remove ${host.name} from the cluster?`} form={form} action="Remove" send={send} isDangerous>
      <p>
        {isSilent
          ? 'The VMs of this host restart on other hosts. If this host is still running them, they will run twice.'
          : 'The host must have no VMs. Drain it first.'}
      </p>
      {(isSilent || host.state === Host_State.WITNESS) && (
        <>
          <Check label="This host is permanently powered off" {...form.field('dead')} />
          <Check label="It was stolen or taken over" {...form.field('stolen')} />
        </>
      )}
      {form.values.stolen && <AfterTheft />}
    </FormDialog>
  );
}

export function Balance() {
  const loaded = useLoaded(() => api.hosts.planBalance({}), [], 10_000);
  const form = useForm({});
  if (!loaded.data?.moves.length) {
    return (
      <Report title="Balance the hosts">
        <Waiting {...loaded} />
        {loaded.data && <p>No migration would improve the balance.</p>}
      </Report>
    );
  }
  return (
    <FormDialog
      title="Balance the hosts"
      form={form}
      action="Migrate these VMs"
      send={() => api.hosts.balanceHosts({}).then(showTask)}
      isWide
    >
      <Table
        label="Proposed migrations"
        items={loaded.data.moves}
        columns={{ VM: ({ vm }) => vm, From: ({ from }) => from, To: ({ to }) => to, Benefit: ({ gain }) => gain }}
      />
    </FormDialog>
  );
}

async function sha256Of(file: File): Promise<string> {
  const digest = new Uint8Array(await crypto.subtle.digest('SHA-256', await file.arrayBuffer()));
  return Array.from(digest, (byte) => byte.toString(16).padStart(2, '0')).join('');
}

export const takeUpgradeBack = (version: string) =>
  confirm(
    `Go back to version ${version}?`,
    'It is installed from the apt repository, on one host after the other. VMs keep running.',
    'Go back',
    async () => showTask(await api.upgrade.upgradeCluster({ version, allowOlder: true })),
  );

export const finishUpgrade = () =>
  confirm(
    'Finish the upgrade?',
    'The new features can be used from then on, and you can no longer go back to the version before.',
    'Finish',
    () => api.upgrade.finishUpgrade({}),
  );

export function Upgrade() {
  const isReachable = (name: string) => status.value?.members.some((it) => it.name === name && it.isReachable);
  const names = hosts.value.map(({ name }) => name);
  const form = useForm({ version: '', file: '', hosts: names.filter(isReachable).join(), drain: '', force: '' });
  const [file, step] = [useSignal<File>(), useSignal('')];
  async function send({ drain, force, ...values }: typeof form.values) {
    const selected = words(values.hosts);
    Mistakes.check({ hosts: !selected.length && 'Select at least one host.' });
    const [chosen, options] = [file.value, { hosts: selected, drain: !!drain, force: !!force }];
    if (!chosen && !values.version) {
      const { version } = await api.upgrade.findPackage({ id: selected[0] });
      throw new Mistakes({ version: `The newest version is ${version}. Enter it to confirm.` });
    }
    if (!chosen) return showTask(await api.upgrade.upgradeCluster({ version: values.version.trim(), ...options }));
    const sha256 = await sha256Of(chosen);
    try {
      for (const id of selected) {
        const { state } = await api.upgrade.getPackage({ id, sha256 });
        if (state === HostPackage_State.INSTALLING || state === HostPackage_State.RUNS) continue;
        step.value = `Uploading to ${id}, which verifies the package…`;
        await sendFile(
          UpgradeService.method.sendPackage,
          { package: { id, sha256 } },
          chosen,
          `${chosen.name} to ${id}`,
        );
      }
    } finally {
      step.value = '';
    }
    showTask(await api.upgrade.upgradeCluster({ sha256, ...options }));
  }
  return (
    <FormDialog title="Upgrade PlasmaVMC" form={form} action="Upgrade" send={send} isDangerous>
      <p>
        The package is installed as root on one host after the other. VMs keep running. You can go back until you finish
        the upgrade. If the new server of a host does not start, install the old version on that host with apt-get.
      </p>
      <Field
        label="Version"
        hint="From the signed apt repository of the hosts. Leave empty to look up the newest."
        {...form.field('version')}
      />
      <FileField label="Debian package" file={file} problem={form.field('file').problem} />
      <p class="muted">A file replaces the version, and needs the setting allow_unsigned_upgrade on the hosts.</p>
      <Checks label="Hosts" names={names} {...form.field('hosts')} />
      <Check label="Migrate the VMs off each host first" {...form.field('drain')} />
      <Check
        label="Continue even if the cluster loses its quorum, or a VM its only replica"
        hint="Needed while another host is offline. Without a quorum, HA VMs are frozen until the server is back."
        {...form.field('force')}
      />
      <p role="status">{step}</p>
    </FormDialog>
  );
}
