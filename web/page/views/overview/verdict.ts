// The state of the cluster in a headline, what happens next, and what to do about it. The server says what is wrong and why.
import { type Tone, count, isUp, namesAre, some } from '../../format';
import {
  type ClusterStatus,
  type Problem,
  Problem_Goal as Goal,
  Problem_Kind as Kind,
  FailureTolerance_Verdict as Tolerance,
} from '../../gen/cluster_pb';
import type { Vm } from '../../gen/vm_pb';
import { sentence } from '../../words';

const MAX_HEADLINE_HOSTS = 2;
const MAX_EXPLAINED_VMS = 4;

export interface Verdict {
  text: string;
  /** One line for each thought. */
  advice: string;
  tone: Tone;
}

export const describe = ({ text, remedy }: Problem) => [text, remedy].filter(Boolean).map(sentence).join(' ');

/** The problems in the headline and its advice, and the others. Those about the same goal come gravest first. */
export function splitProblems({ problems }: ClusterStatus) {
  const hosts = problems.filter(({ goal }) => goal === Goal.ONLINE).slice(0, MAX_HEADLINE_HOSTS);
  const vms = problems.filter(({ goal }) => goal === Goal.POWER || goal === Goal.PROTECTED).slice(0, MAX_EXPLAINED_VMS);
  return { hosts, vms, others: problems.filter((problem) => !hosts.includes(problem) && !vms.includes(problem)) };
}

export function verdict(status: ClusterStatus, all: Vm[]): Verdict {
  if (!status.hasQuorum) {
    return {
      text: 'No quorum: this host cannot reach a majority of the cluster.',
      advice: 'Changes are blocked and this page may be out of date. Check the other hosts and the network.',
      tone: 'bad',
    };
  }
  const { hosts, vms } = splitProblems(status);
  const [obstacle, remedy] = againstFailover(status);
  const isPlanned = hosts.length > 0 && hosts.every(({ kind }) => kind === Kind.PLANNED);
  const text = hosts.length
    ? [...hosts.map(({ text }) => sentence(text)), running(all)]
    : [running(all), `${obstacle || 'The cluster tolerates a host failure'}.`];
  const advice = [
    ...hosts.map(({ remedy }) => remedy && sentence(remedy)),
    ...vms.map(describe),
    isPlanned ? '' : remedy,
  ];
  const isDown = ({ kind, goal }: Problem) =>
    kind === Kind.NEEDS_PERSON && (goal === Goal.ONLINE || goal === Goal.POWER);
  return {
    text: text.join(' '),
    advice: [...new Set(advice)].filter(Boolean).join('\n'),
    tone: status.problems.some(isDown) ? 'bad' : obstacle || hosts.length || vms.length ? 'warn' : 'good',
  };
}

function running(all: Vm[]): string {
  const wanted = all.filter((vm) => vm.powerOn);
  const up = wanted.filter(isUp).length;
  const off = all.length > wanted.length ? `, ${all.length - wanted.length} stopped` : '';
  if (!all.length) return 'No VMs yet.';
  if (!wanted.length) return 'All VMs are stopped.';
  if (up < wanted.length) return `${up} of ${count(wanted.length, 'VM')} running.`;
  return wanted.length === 1 ? `1 VM running${off}.` : `${off ? '' : 'All '}${wanted.length} VMs running${off}.`;
}

/** Why the loss of a host would leave VMs off, and what the problems do not say about that. Empty: it would not. */
function againstFailover({ tolerance, problems }: ClusterStatus): [obstacle: string, remedy: string] {
  const { verdict, hosts = [], vms = [] } = tolerance ?? {};
  switch (verdict) {
    case Tolerance.TOLERANT:
    case Tolerance.UNPROTECTED_VMS:
    case Tolerance.NO_CAPACITY: {
      const listed = problems.filter(({ goal }) => goal === Goal.PROTECTED).map(({ vm }) => vm);
      const names = [...new Set([...vms, ...listed])];
      const are = `${count(names.length, 'VM')} ${names.length === 1 ? 'is' : 'are'}`;
      return [names.length ? `${are} not protected against a host failure: ${some(names)}` : '', ''];
    }
    case Tolerance.TOO_FEW_VOTERS:
      return [
        'Failover requires 3 hosts',
        'Add hosts until there are 3. The third can be a witness, which runs no VMs.',
      ];
    case Tolerance.VOTERS_OFFLINE:
      return [
        `No failover while ${namesAre(hosts)} out of contact`,
        `If another host fails before ${namesAre(hosts)} back, the cluster loses its majority (quorum): it can restart nothing, and pauses its protected VMs.`,
      ];
    default:
      return ['Failover status is unknown', 'Reload the page.'];
  }
}
