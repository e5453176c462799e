// The state of the cluster in one sentence, and what to do about it.
import { type Tone, count, hostState, some, unprotected, vmState } from '../../format';
import { type ClusterStatus, FailureTolerance_Verdict as Tolerance } from '../../gen/cluster_pb';
import type { Host } from '../../gen/host_pb';
import { type Vm, Vm_State } from '../../gen/vm_pb';
import { sentence } from '../../words';

export interface Verdict {
  text: string;
  advice: string;
  tone: Tone;
}

export function verdict(status: ClusterStatus, hosts: Host[], vms: Vm[]): Verdict {
  if (!status.hasQuorum) {
    return {
      text: 'No quorum: this host cannot reach a majority of the cluster.',
      advice: 'Changes are blocked and this page may be out of date. Check the other hosts and the network.',
      tone: 'bad',
    };
  }
  const wanted = vms.filter((vm) => vm.powerOn);
  const missing = wanted.filter(({ state }) => state !== Vm_State.RUNNING && state !== Vm_State.MIGRATING);
  const dead = hosts.filter((host) => hostState(host)[1] === 'bad').map(({ name }) => name);
  const [obstacle, advice] = againstFailover(status, dead, unprotected(wanted, status));
  const isBad = dead.length > 0 || missing.some((vm) => vmState(vm)[1] === 'bad');
  return {
    text: `${running(vms, wanted, missing)} ${obstacle || 'The cluster tolerates a host failure'}.`,
    advice,
    tone: isBad ? 'bad' : obstacle || missing.length ? 'warn' : 'good',
  };
}

function running(all: Vm[], wanted: Vm[], missing: Vm[]): string {
  const off = all.length > wanted.length ? `, ${all.length - wanted.length} stopped` : '';
  const [first] = missing;
  if (!all.length) return 'No VMs yet.';
  if (!wanted.length) return 'All VMs are stopped.';
  if (!first)
    return wanted.length === 1 ? `1 VM running${off}.` : `${off ? '' : 'All '}${wanted.length} VMs running${off}.`;
  const which =
    missing.length === 1
      ? `${first.name} is ${first.state === Vm_State.UNKNOWN ? 'unreachable' : vmState(first)[0]}`
      : `${some(missing.map(({ name }) => name))} are not`;
  return `${wanted.length - missing.length} of ${count(wanted.length, 'VM')} running: ${which}.`;
}

/** Why the loss of a host would leave VMs off, and the remedy. Empty: it would not. */
function againstFailover(status: ClusterStatus, dead: string[], exposed: Vm[]): [obstacle: string, advice: string] {
  const { verdict, hosts = [], vms = [] } = status.tolerance ?? {};
  const silent = (names: string[]) => `${some(names)} ${names.length > 1 ? 'are' : 'is'} unreachable`;
  switch (verdict) {
    case Tolerance.TOLERANT:
    case Tolerance.UNPROTECTED_VMS: {
      const names = exposed.map(({ name }) => name);
      if (!names.length) return ['', dead.length ? `However, ${silent(dead)}.` : ''];
      const known = status.unprotected.find(({ vm }) => vm === names[0]);
      return [
        `${count(names.length, 'VM')} ${names.length === 1 ? 'is' : 'are'} not protected against a host failure: ${some(names)}`,
        known ? `${known.vm}: ${sentence(known.reason)}` : '',
      ];
    }
    case Tolerance.TOO_FEW_VOTERS:
      return [
        'Failover requires 3 hosts',
        'Add hosts until there are 3. The third can be a witness, which runs no VMs.',
      ];
    case Tolerance.VOTERS_OFFLINE:
      return [
        `Quorum at risk: ${silent(hosts)}`,
        `Bring ${some(hosts)} back online. If another host fails, the cluster loses quorum.`,
      ];
    case Tolerance.NO_CAPACITY:
      return [
        `Not enough capacity to restart ${some(vms)} if ${some(hosts)} fails`,
        'Stop or shrink some VMs, or add a host.',
      ];
    default:
      return ['Failover status is unknown', 'Reload the page.'];
  }
}
