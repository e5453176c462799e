// The hosts: all of them, one in detail, and how to add another.
import { useRef } from 'preact/hooks';
import { api, sentence } from '../api';
import { hosts, status } from '../cluster';
import { count, hostState, mebibytes, time } from '../format';
import { type Host, Host_Mode, Host_State, LeavingVm_State } from '../gen/host_pb';
import { attempt } from '../notices';
import { Charts } from '../parts/charts';
import { Dialog, FormDialog, close, confirm, open } from '../parts/dialog';
import { Check, Mistakes, useForm } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Copy, Facts, Heading, Meter, State, Table } from '../parts/show';
import { go, route } from '../route';
import { isAdmin } from '../session';

const DRAIN_STATES: Partial<Record<LeavingVm_State, string>> = {
  [LeavingVm_State.WAITS]: 'queued',
  [LeavingVm_State.MIGRATES]: 'migrating',
  [LeavingVm_State.STAYS]: 'not migrated',
};

export function HostCard({ host }: { host: Host }) {
  const isAlive = host.state === Host_State.ALIVE;
  return (
    <div class="card host">
      <div class="toolbar">
        <a href={`#/hosts/${host.name}`}>{host.name}</a>
        <State of={hostState(host)} />
        {isAlive && <span class="muted end">{count(host.vms, 'VM')}</span>}
      </div>
      {isAlive && (
        <Meter
          label="Memory"
          used={host.memoryUsedMb}
          all={host.memoryMb}
          text={`${mebibytes(host.memoryUsedMb)} of ${mebibytes(host.memoryMb)}`}
        />
      )}
      {isAlive &&
        host.poolPlaces.map(({ name, freeMb, sizeMb }) => (
          <Meter
            key={name}
            label={`Pool ${name}`}
            used={sizeMb - freeMb}
            all={sizeMb}
            text={`${mebibytes(freeMb)} free`}
          />
        ))}
      {hostState(host)[1] === 'bad' && (
        <p class="muted">Last heartbeat {Math.round(Number(host.heartbeatAgeMs) / 1000)} s ago.</p>
      )}
    </div>
  );
}

export function Hosts() {
  const [, name] = route.value;
  const host = hosts.value.find((host) => host.name === name);
  if (name) return host ? <HostView key={host.id} host={host} /> : <Heading title={`Host ${name} not found`} />;
  const roleOf = (host: Host) => status.value?.members.find(({ name }) => name === host.name)?.role;
  return (
    <>
      <Heading title="Hosts">
        {isAdmin.value && <button onClick={rebootAll}>Reboot all…</button>}
        {isAdmin.value && <button onClick={shutDownAll}>Shut down the cluster…</button>}
        {isAdmin.value && (
          <button class="primary" onClick={invite}>
            Add a host
          </button>
        )}
      </Heading>
      <Table
        label="Hosts"
        items={hosts.value}
        columns={{
          Name: ({ name }) => <a href={`#/hosts/${name}`}>{name}</a>,
          State: (host) => <State of={hostState(host)} />,
          VMs: ({ vms }) => vms,
          'Allocated vCPUs': ({ vcpus, vcpusUsed }) => vcpus > 0 && `${vcpusUsed} of ${vcpus}`,
          'Allocated memory': ({ memoryMb, memoryUsedMb }) =>
            memoryMb > 0 && `${mebibytes(memoryUsedMb)} of ${mebibytes(memoryMb)}`,
          Address: ({ addresses }) => addresses[0],
          Role: roleOf,
          Version: ({ version }) => version,
        }}
      />
    </>
  );
}

const EVACUATION =
  'VMs whose disks are available on another host are live-migrated. The others are shut down until their host is back.';

const rebootAll = () =>
  confirm('Reboot all hosts, one at a time?', EVACUATION, 'Reboot', () => api.hosts.rebootCluster({}));

const shutDownAll = () =>
  confirm(
    'Shut down the cluster?',
    'All VMs are shut down, and all hosts power off. You cannot power them on from this page.',
    'Shut down',
    () => api.hosts.shutDownCluster({}),
  );

const invite = () =>
  attempt('invite a host', async () => open(<Invitation line={(await api.cluster.createToken({})).invitation} />));

function Invitation({ line }: { line: string }) {
  const before = useRef(hosts.value.map(({ id }) => id));
  const joined = hosts.value.find(({ id }) => !before.current.includes(id));
  return (
    <Dialog title="Add a host">
      <p>
        Install PlasmaVMC on the new host and run this command there. The token can be used once and expires in 1 hour.
        Keep it as secret as a root password.
      </p>
      <Copy label="On the new host" text={`sudo plasmavmc cluster join ${line}`} />
      <p role="status">
        <State of={joined ? [`${joined.name} has joined.`, 'good'] : ['Waiting for the host…', 'busy']} />
      </p>
      <button onClick={close}>Close</button>
    </Dialog>
  );
}

function HostView({ host }: { host: Host }) {
  const { id, name } = host;
  const runsVms = host.state !== Host_State.WITNESS;
  const fates = useLoaded(
    async () => (runsVms ? await api.hosts.predictHostLoss({ id }) : { vms: [], warning: '' }),
    [host.vms],
  );
  const drain = () =>
    confirm(
      `Drain ${name}?`,
      'Running VMs are live-migrated to other hosts, and no new VMs are placed on this host.',
      'Drain',
      () => api.hosts.drainHost({ id }),
    );
  const power = (action: string, powerOff: boolean) =>
    confirm(`${action} ${name}?`, EVACUATION, action, () => api.hosts.powerHost({ id, powerOff }));
  const isOn = host.state === Host_State.ALIVE || !runsVms;
  return (
    <>
      <Heading title={name} beside={<State of={hostState(host)} />}>
        {isAdmin.value && runsVms && host.mode === Host_Mode.ACTIVE && <button onClick={drain}>Drain…</button>}
        {isAdmin.value && host.mode !== Host_Mode.ACTIVE && (
          <button onClick={() => attempt(`activate ${name}`, () => api.hosts.activateHost({ id }))}>Activate</button>
        )}
        {isAdmin.value && isOn && <button onClick={() => power('Reboot', false)}>Reboot…</button>}
        {isAdmin.value && isOn && <button onClick={() => power('Power off', true)}>Power off…</button>}
        {isAdmin.value && <button onClick={() => open(<Remove host={host} />)}>Remove…</button>}
      </Heading>
      {host.warnings.map((text) => (
        <p class="banner warn">{sentence(text)}</p>
      ))}
      <Table
        label="Drain progress"
        items={host.leaving}
        columns={{
          VM: ({ vm }) => <a href={`#/vms/${vm}`}>{vm}</a>,
          State: ({ state, text }) => `${DRAIN_STATES[state] ?? 'unknown'}${text && `: ${text}`}`,
        }}
      />
      <div class="columns">
        <div class="card">
          <Facts
            of={{
              Address: host.addresses.join('\n'),
              vCPUs: host.vcpus > 0 && `${host.vcpusUsed} of ${host.vcpus} allocated`,
              Memory: host.memoryMb > 0 && `${mebibytes(host.memoryUsedMb)} of ${mebibytes(host.memoryMb)} allocated`,
              Pools: host.poolPlaces
                .map(
                  (pool) =>
                    `${pool.name}${pool.shared ? ', shared' : ''}: ${mebibytes(pool.freeMb)} of ${mebibytes(pool.sizeMb)} free`,
                )
                .join('\n'),
              Networks: host.networks.join(', '),
              Accelerator: host.accelerator,
              'CPU model': host.cpuModel,
              Version: host.version,
              Limitations: host.limitations.map(sentence).join('\n'),
              'Last fenced': host.fencedAtMs > 0 && `${time(host.fencedAtMs)}: ${host.fenceReason}`,
            }}
          />
        </div>
        <section>
          <h2>If this host fails</h2>
          <Waiting {...fates} />
          {fates.data?.warning && <p class="banner warn">{fates.data.warning}</p>}
          <Table
            label="If this host fails"
            items={fates.data && [...fates.data.vms]}
            empty="No VMs would be affected."
            columns={{
              VM: ({ vm }) => <a href={`#/vms/${vm}`}>{vm}</a>,
              'Failover host': ({ host }) => host || <State of={['none', 'bad']} />,
              Outcome: ({ text }) => text,
            }}
          />
        </section>
      </div>
      {isOn && <Charts host={id} />}
    </>
  );
}

function Remove({ host }: { host: Host }) {
  const form = useForm({ dead: '' });
  const isSilent = [Host_State.SILENT, Host_State.FENCED].includes(host.state);
  async function send({ dead }: typeof form.values) {
    Mistakes.check({ dead: isSilent && !dead && 'Confirmation is required.' });
    await api.cluster.removeHost({ id: host.id, dead: !!dead });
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
        <Check label="This host is permanently powered off" {...form.field('dead')} />
      )}
    </FormDialog>
  );
}
