// The state of the cluster in one sentence, and what to do about it.
import { type Tone, count, hostState, some, vmState } from './format';
import { type ClusterStatus, FailureTolerance_Verdict as Tolerance } from './gen/cluster_pb';
import type { Host } from './gen/host_pb';
import { type Vm, Vm_State } from './gen/vm_pb';

export interface Verdict {
  text: string;
  advice: string;
  tone: Tone;
}

export function verdict(status: ClusterStatus, hosts: Host[], vms: Vm[]): Verdict {
  if (!status.hasQuorum) {
    return {
      text: 'This server reaches no majority of the cluster.',
      advice: 'Nothing can be changed, and what you see may be out of date. Check the other hosts and the network.',
      tone: 'bad',
    };
  }
  const wanted = vms.filter((vm) => vm.powerOn && !vm.deleting);
  const missing = wanted.filter(({ state }) => state !== Vm_State.RUNNING && state !== Vm_State.MIGRATING);
  // The cluster waits some seconds before it gives a host up. The user need not.
  const isLate = (host: Host) => hostState(host)[1] === 'good' && host.lastHeardMs > status.heartbeatMs * 2n + 500n;
  const dead = hosts.filter((host) => hostState(host)[1] === 'bad' || isLate(host)).map(({ name }) => name);
  const [obstacle, advice] = againstFailover(status, dead);
  const isBad = dead.length > 0 || missing.some((vm) => vmState(vm)[1] === 'bad');
  return {
    text: `${running(vms, wanted, missing)} Any one host may die: ${obstacle ? `no, ${obstacle}` : 'yes'}.`,
    advice,
    tone: isBad ? 'bad' : obstacle || missing.length ? 'warn' : 'good',
  };
}

function running(all: Vm[], wanted: Vm[], missing: Vm[]): string {
  const off = all.length > wanted.length ? `, ${all.length - wanted.length} switched off` : '';
  const [first] = missing;
  if (!all.length) return 'No VMs yet.';
  if (!wanted.length) return 'All VMs are switched off.';
  if (!first) return wanted.length === 1 ? `1 VM runs${off}.` : `${off ? '' : 'All '}${wanted.length} VMs run${off}.`;
  const which =
    missing.length === 1 ? `${first.name} is ${vmState(first)[0]}` : `${some(missing.map(({ name }) => name))} do not`;
  return `${wanted.length - missing.length} of ${count(wanted.length, 'VM')} ${wanted.length > 1 ? 'run' : 'runs'}: ${which}.`;
}

/** Why the loss of a host would leave VMs off, and the remedy. Empty: it would not. */
function againstFailover(status: ClusterStatus, dead: string[]): [obstacle: string, advice: string] {
  const { verdict, hosts = [], vms = [] } = status.tolerance ?? {};
  const silent = (names: string[]) => `${some(names)} ${names.length > 1 ? 'do' : 'does'} not answer`;
  switch (verdict) {
    case Tolerance.TOLERANT:
      return ['', dead.length ? `But ${silent(dead)}.` : ''];
    case Tolerance.TOO_FEW_VOTERS:
      return ['that takes three', 'Add hosts until there are three. The third may be a witness, which runs no VMs.'];
    case Tolerance.VOTERS_OFFLINE:
      return [silent(hosts), `Bring ${some(hosts)} back. If one more host failed, the rest would have no majority.`];
    case Tolerance.UNPROTECTED_VMS:
      return [
        `${some(vms)} would wait`,
        `${vms[0]}: ${status.unprotected[0]?.reason}. A VM with a replica in sync or with shared disks starts elsewhere.`,
      ];
    case Tolerance.NO_CAPACITY:
      return [`without ${some(hosts)}, ${some(vms)} would fit nowhere`, 'Stop or shrink some VMs, or add a host.'];
    default:
      return ['this server does not say', 'Reload the page.'];
  }
}
