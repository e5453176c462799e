// The state of the cluster in a headline, what happens next, and what to do about it.
import {
  type Tone,
  count,
  hostState,
  isProtected,
  isUp,
  namesAre,
  obstacleOf,
  some,
  strandedIn,
  unprotected,
  vmState,
} from '../../format';
import { type ClusterStatus, FailureTolerance_Verdict as Tolerance } from '../../gen/cluster_pb';
import { type Host, Host_State } from '../../gen/host_pb';
import { type Vm, Vm_State } from '../../gen/vm_pb';
import { sentence } from '../../words';

const MAX_EXPLAINED_VMS = 3;

export interface Verdict {
  text: string;
  /** One line for each thought. */
  advice: string;
  tone: Tone;
}

const toNames = (items: { name: string }[]) => items.map(({ name }) => name);

export function verdict(status: ClusterStatus, hosts: Host[], vms: Vm[]): Verdict {
  if (!status.hasQuorum) {
    return {
      text: 'No quorum: this host cannot reach a majority of the cluster.',
      advice: 'Changes are blocked and this page may be out of date. Check the other hosts and the network.',
      tone: 'bad',
    };
  }
  const wanted = vms.filter((vm) => vm.powerOn);
  const missing = wanted.filter((vm) => !isUp(vm));
  const offline = hosts.filter((host) => hostState(host)[1] === 'bad');
  const [obstacle, remedies] = againstFailover(status, wanted);
  const outlook = describeMissing(missing, offline, strandedIn(status));
  if (offline.length) {
    const risk = status.tolerance?.verdict === Tolerance.VOTERS_OFFLINE || !obstacle ? remedies : [`${obstacle}.`];
    return {
      text: `${offline.length > 1 ? 'Hosts' : 'Host'} ${namesAre(toNames(offline))} offline. ${running(vms, wanted, missing)}`,
      advice: [...outlook, ...risk].join('\n'),
      tone: 'bad',
    };
  }
  const away = status.tolerance?.verdict === Tolerance.VOTERS_OFFLINE ? status.tolerance.hosts : [];
  // A host that returns sends heartbeats before it votes again.
  if (away.length && away.every((name) => hosts.some((host) => host.name === name && hostState(host)[1] === 'good')))
    return {
      text: `${running(vms, wanted, missing)} ${namesAre(away)} reconnecting.`,
      advice: outlook.join('\n'),
      tone: 'warn',
    };
  return {
    text: `${running(vms, wanted, missing)} ${obstacle || 'The cluster tolerates a host failure'}.`,
    advice: [...outlook, ...remedies].join('\n'),
    tone: missing.some((vm) => vmState(vm)[1] === 'bad') ? 'bad' : obstacle || missing.length ? 'warn' : 'good',
  };
}

function running(all: Vm[], wanted: Vm[], missing: Vm[]): string {
  const off = all.length > wanted.length ? `, ${all.length - wanted.length} stopped` : '';
  if (!all.length) return 'No VMs yet.';
  if (!wanted.length) return 'All VMs are stopped.';
  if (missing.length) return `${wanted.length - missing.length} of ${count(wanted.length, 'VM')} running.`;
  return wanted.length === 1 ? `1 VM running${off}.` : `${off ? '' : 'All '}${wanted.length} VMs running${off}.`;
}

/** What becomes of the VMs that should run and do not. */
function describeMissing(missing: Vm[], offline: Host[], stranded: string[]): string[] {
  function outlook(vm: Vm): string {
    const host = offline.find(({ name }) => name === vm.host);
    if (vm.state === Vm_State.UNKNOWN && !host) return vmState(vm)[0];
    if (!host || vm.state !== Vm_State.UNKNOWN) {
      const [state, obstacle] = [vmState(vm)[0], obstacleOf(vm)];
      return obstacle ? `${vm.state === Vm_State.STARTING ? 'unable to start' : state}: ${obstacle}` : state;
    }
    if (!vm.leased) return `not protected, and will stay down until ${host.name} is back`;
    return host.state !== Host_State.FENCED && isProtected(vm) && !stranded.includes(vm.name)
      ? 'about to restart on another host, within seconds'
      : 'waiting to restart on another host. If this lasts, the Placement tab of the VM says why';
  }
  const groups = [...Map.groupBy(missing, outlook)].slice(0, MAX_EXPLAINED_VMS);
  return groups.map(([text, vms]) => `${namesAre(toNames(vms))} ${text}.`);
}

/** Why the loss of a host would leave VMs off, and the remedies. Empty: it would not. */
function againstFailover(status: ClusterStatus, wanted: Vm[]): [obstacle: string, remedies: string[]] {
  const { verdict, hosts = [], vms = [] } = status.tolerance ?? {};
  switch (verdict) {
    case Tolerance.TOLERANT:
    case Tolerance.UNPROTECTED_VMS: {
      const names = toNames(unprotected(wanted, status));
      if (!names.length) return ['', []];
      const noRoom = status.losses.flatMap(({ host, unplaceable }) =>
        unplaceable.map((vm) => ({ vm, reason: `no other host could run it if ${host} failed` })),
      );
      const known = [...status.unprotected, ...noRoom].filter(({ vm }) => names.includes(vm));
      const byReason = [...Map.groupBy(known, ({ reason }) => reason)].slice(0, MAX_EXPLAINED_VMS);
      return [
        `${count(names.length, 'VM')} ${names.length === 1 ? 'is' : 'are'} not protected against a host failure: ${some(names)}`,
        byReason.map(([reason, entries]) => `${some(entries.map(({ vm }) => vm))}: ${sentence(reason)}`),
      ];
    }
    case Tolerance.TOO_FEW_VOTERS:
      return [
        'Failover requires 3 hosts',
        ['Add hosts until there are 3. The third can be a witness, which runs no VMs.'],
      ];
    case Tolerance.VOTERS_OFFLINE: {
      const frozen = toNames(wanted.filter(({ leased }) => leased));
      return [
        `No failover while ${namesAre(hosts)} away`,
        [
          `Bring ${some(hosts)} back online. If another host fails before that, the cluster loses its majority (quorum) and can restart nothing.${frozen.length ? ` As a precaution against running twice, ${some(frozen)} would then be paused until a host is back.` : ''}`,
        ],
      ];
    }
    case Tolerance.NO_CAPACITY:
      return [
        `Not enough capacity to restart ${some(vms)} if ${some(hosts)} fails`,
        ['Stop or shrink some VMs, or add a host.'],
      ];
    default:
      return ['Failover status is unknown', ['Reload the page.']];
  }
}
