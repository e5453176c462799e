// Running, Protected and Backed up: each with its number, and the button that mends it.
import { useComputed } from '@preact/signals';
import { Archive, type IconNode, Play, ShieldCheck } from 'lucide';
import { api } from '../../api';
import { countedVms, hasQuorum, hosts, now, status, wouldFailOver } from '../../cluster';
import { type Tone, age, count, hostState, isUp, namesOf, some, vmState } from '../../format';
import {
  type ClusterStatus,
  Problem_Kind,
  Problem_Topic,
  FailureTolerance_Verdict as Tolerance,
} from '../../gen/cluster_pb';
import { HaPolicy } from '../../gen/spec_pb';
import { type Vm, Vm_State } from '../../gen/vm_pb';
import { attempt } from '../../notices';
import { confirm } from '../../parts/dialog';
import { Icon } from '../../parts/icons';
import { Ring, share } from '../../parts/show';
import { go } from '../../route';
import { isAdmin, isOperator } from '../../session';
import { backUpNow, setUpBackups } from '../backups/actions';
import { inviteHost } from '../hosts/actions';
import { forEachVm } from '../vm/actions';

interface Summary {
  good: number;
  all: number;
  tone: Tone;
  text: string;
  remedy?: false | [label: string, run: () => unknown];
}

const show = (vm: Vm, tab: string): Summary['remedy'] => ['Show the VM', () => go(`vms/${vm.id}/${tab}`)];

function running(vms: Vm[]): Summary {
  const wanted = vms.filter((vm) => vm.powerOn);
  const missing = wanted.filter((vm) => !isUp(vm));
  const failed = missing.filter(({ state }) => state === Vm_State.FAILED);
  const [first] = missing;
  const counts = { good: wanted.length - missing.length, all: wanted.length };
  if (!first) {
    const stopped = vms.length - wanted.length;
    const text = stopped ? `${count(stopped, 'stopped VM')} not counted` : vms.length ? 'Every VM is up' : 'No VMs yet';
    return { ...counts, tone: wanted.length ? 'good' : 'off', text };
  }
  const isFull = status.peek()?.problems.some(({ topic, vm }) => topic === Problem_Topic.SPACE && vm === first.name);
  const start = () => forEachVm(failed, 'start', (id) => api.vms.startVm({ id }));
  return {
    ...counts,
    tone: missing.some((vm) => vmState(vm)[1] === 'bad') ? 'bad' : 'warn',
    text: [...Map.groupBy(missing, (vm) => vmState(vm)[0])]
      .map(([state, vms]) => `${namesOf(vms)}: ${state}`)
      .join('; '),
    remedy:
      failed.length && isOperator.value
        ? ['Start again', start]
        : isFull
          ? ['Show storage', () => go('storage')]
          : show(first, ''),
  };
}

function addReplicas(vms: Vm[]) {
  const consequence =
    'Another host gets a copy of the disks, and takes over if the VM’s host fails. No restart is needed.';
  const update = (id: string) => api.vms.updateVm({ id, spec: { replicas: 2 }, updateMask: { paths: ['replicas'] } });
  confirm(`Replicate ${namesOf(vms)}?`, consequence, 'Add replicas', () => forEachVm(vms, 'replicate', update), {
    isDangerous: false,
  });
}

function protection(vms: Vm[], status: ClusterStatus): Summary {
  const { tolerance } = status;
  const placed = vms.filter((vm) => vm.powerOn && vm.host);
  const wanted = placed.filter((vm) => vm.spec?.ha !== HaPolicy.OFF);
  const exposed = wanted.filter((vm) => !wouldFailOver(vm));
  const counts = { good: wanted.length - exposed.length, all: wanted.length };
  const addHost: Summary['remedy'] = isAdmin.value && ['Add a host', inviteHost];
  if (status.isOutOfTouch) return { ...counts, tone: 'warn', text: 'Unknown on this host' };
  if (status.isStoreSlow) return { ...counts, tone: 'warn', text: 'A failover would wait for the store' };
  if (!status.hasQuorum) return { ...counts, tone: 'bad', text: 'No failover without a majority' };
  switch (tolerance?.verdict) {
    case Tolerance.TOO_FEW_VOTERS:
      return { ...counts, tone: 'warn', text: 'Failover requires 3 hosts', remedy: addHost };
    case Tolerance.VOTERS_OFFLINE: {
      const [host] = tolerance.hosts;
      if (status.problems.some((it) => it.host === host && it.kind === Problem_Kind.PLANNED))
        return { ...counts, tone: 'busy', text: `Failover is on hold until ${host} is back` };
      return {
        ...counts,
        tone: 'warn',
        text: `A second host failure is not covered until ${some(tolerance.hosts)} is back`,
        remedy: [`Show ${host}`, () => go(`hosts/${host}`)],
      };
    }
    case Tolerance.NO_CAPACITY: {
      const vm = vms.find(({ name }) => name === tolerance.vms[0]);
      const text = `No other host could take ${some(tolerance.vms)}`;
      return { ...counts, tone: 'warn', text, remedy: vm && show(vm, 'placement') };
    }
  }
  const [first] = exposed;
  if (!first) {
    const others = placed.length - wanted.length;
    const text = others
      ? `${count(others, 'other VM')} with failover turned off`
      : wanted.length
        ? 'Each restarts elsewhere if its host fails'
        : 'No running VM needs failover';
    return { ...counts, tone: wanted.length ? 'good' : 'off', text };
  }
  const shared = new Set(hosts.peek().flatMap((host) => (hostState(host)[1] === 'good' ? host.sharedPools : [])));
  const hasLocalDisk = ({ spec }: Vm) =>
    spec?.disks.some(
      ({ location }) => location?.location.case === 'volume' && !shared.has(location.location.value.pool),
    );
  const single = exposed.filter((vm) => !vm.replication && hasLocalDisk(vm));
  const remedy: Summary['remedy'] =
    single.length && isOperator.value ? ['Add replicas', () => addReplicas(single)] : show(first, '');
  return {
    ...counts,
    tone: 'warn',
    text: `Not protected: ${namesOf(exposed)}${vms.some((vm) => !vm.powerOn) ? '. Stopped VMs not counted' : ''}`,
    remedy,
  };
}

function backups({ backups, problems }: ClusterStatus): Summary {
  const { vms: all = 0, backedUp: good = 0, restoreTested = 0, oldestAtMs = 0n, overdue = 0 } = backups ?? {};
  const setUp: Summary['remedy'] = isAdmin.value && ['Set up backups', () => attempt('set up backups', setUpBackups)];
  if (!all) return { good, all, tone: 'off', text: 'No VM has disks yet' };
  if (problems.some(({ topic }) => topic === Problem_Topic.BACKUPS))
    return { good, all, tone: 'warn', text: 'Backups are failing', remedy: ['Show backups', () => go('backups')] };
  if (!good) return { good, all, tone: 'warn', text: 'No backups yet', remedy: setUp };
  const remedy: Summary['remedy'] = isOperator.value && ['Back up now', () => attempt('start the backups', backUpNow)];
  const { offSite = 0, oldestOffSiteAtMs = 0n } = backups ?? {};
  const span = (atMs: bigint) => age(now.value, atMs).replace(/^1 /, '');
  const fire =
    offSite < all ? `${count(all - offSite, 'VM')} without an off-site backup` : `the last ${span(oldestOffSiteAtMs)}`;
  if (overdue)
    return {
      good,
      all,
      tone: 'warn',
      text: `${count(overdue, 'backup')} overdue or failed. A fire would cost ${fire}`,
      remedy,
    };
  if (good < all) return { good, all, tone: 'warn', text: `${count(all - good, 'VM')} without a backup`, remedy };
  const tested = restoreTested ? `; ${restoreTested} restore-tested` : '';
  return {
    good,
    all,
    tone: 'good',
    text: `Each VM was backed up within the last ${span(oldestAtMs)}${tested}. A fire would cost ${fire}`,
  };
}

function Tile({
  title,
  icon,
  summarize,
}: {
  title: string;
  icon: IconNode;
  summarize: (vms: Vm[], status: ClusterStatus) => Summary;
}) {
  const summary = useComputed(() => status.value && summarize(countedVms.value, status.value));
  // A text, so that nothing is drawn while it stays the same.
  useComputed(() => JSON.stringify(summary.value)).value;
  const { good = 0, all = 0, tone = 'off', text, remedy } = summary.peek() ?? {};
  const mend = () => (summary.peek()?.remedy || undefined)?.[1]();
  return (
    <section class={`tile card ${tone}`} aria-label={title}>
      <Ring percent={share(good, all)}>
        <Icon of={icon} />
      </Ring>
      <h2>
        {title}
        <strong>
          {good} <small>of {all}</small>
        </strong>
      </h2>
      {remedy && hasQuorum.value && <button onClick={mend}>{remedy[0]}</button>}
      <p class="muted">{text}</p>
    </section>
  );
}

export const Tiles = () => (
  <div class="tiles">
    <Tile title="Running" icon={Play} summarize={running} />
    <Tile title="Protected" icon={ShieldCheck} summarize={protection} />
    <Tile title="Backed up" icon={Archive} summarize={(_, status) => backups(status)} />
  </div>
);
