// The state of the cluster in a headline, what happens next, and what to do about it. The server says what is wrong and why.
import { type Tone, count, isUp, namesAre, namesOf, some } from '../../format';
import {
  type ClusterStatus,
  type Problem,
  Problem_Goal as Goal,
  Problem_Kind as Kind,
  Problem_Topic as Topic,
  FailureTolerance_Verdict as Tolerance,
} from '../../gen/cluster_pb';
import { type Vm, Vm_State } from '../../gen/vm_pb';
import { sentence } from '../../words';

const MAX_HEADLINE_HOSTS = 2;
const MAX_EXPLAINED = 4;
const VM_NAME = /\bVM ([a-z][a-z0-9-]*)/;

export interface Verdict {
  text: string;
  /** One line for each thought. */
  advice: string;
  tone: Tone;
}

const STORE_IS_SLOW: Verdict = {
  text: 'The store is slow. Changes wait, and your VMs run on.',
  advice: 'If this lasts, check the system disks of the hosts.',
  tone: 'warn',
};

export const describe = ({ text, remedy }: Problem) => [text, remedy].filter(Boolean).map(sentence).join(' ');

/** Tells each problem once, however many VMs have it. */
function describeOnce(problems: Problem[]): string[] {
  const groups = new Map<string, Problem[]>();
  for (const problem of problems) {
    const key = describe(problem).replace(VM_NAME, '');
    groups.set(key, [...(groups.get(key) ?? []), problem]);
  }
  return [...groups.values()].map(([first, ...rest]) => {
    const others = rest.flatMap(({ text }) => VM_NAME.exec(text)?.[1] ?? []);
    return `${describe(first!)}${others.length ? ` This also affects ${some(others)}.` : ''}`;
  });
}

/** The problems in the headline and its advice, and the others. Those about the same goal come gravest first. */
export function splitProblems({ problems }: ClusterStatus) {
  const hosts = problems.filter(({ goal }) => goal === Goal.ONLINE).slice(0, MAX_HEADLINE_HOSTS);
  const isExplained = ({ goal, topic }: Problem) => goal === Goal.POWER || goal === Goal.PROTECTED || !!topic;
  const explained = problems.filter(isExplained).slice(0, MAX_EXPLAINED);
  return { hosts, explained, others: problems.filter((it) => !hosts.includes(it) && !explained.includes(it)) };
}

/** What puts data at risk although all hosts may be there, the gravest first. */
function risks({ problems }: ClusterStatus): string[] {
  const about = (topic: Topic) => problems.filter((it) => it.topic === topic);
  const damaged = [...new Set(about(Topic.DAMAGE).map(({ vm }) => vm))];
  const isFull = about(Topic.SPACE).some(({ goal }) => goal === Goal.POWER);
  return [
    damaged.length > 0 &&
      (damaged.length === 1 ? `VM ${damaged[0]} has a damaged disk.` : `VMs ${some(damaged)} have damaged disks.`),
    about(Topic.SPACE).length > 0 && (isFull ? 'A storage pool is full.' : 'A storage pool is almost full.'),
    about(Topic.BACKUPS).length > 0 && 'Backups are failing.',
  ].filter((text) => text !== false);
}

export function verdict(status: ClusterStatus, all: Vm[]): Verdict {
  if (status.isOutOfTouch) {
    const text = `Host ${status.answeredBy} cannot tell how the cluster is. Open this page on another host.`;
    return { text, advice: sentence(status.warnings[0] ?? ''), tone: 'bad' };
  }
  if (status.isStoreSlow) return STORE_IS_SLOW;
  if (!status.hasQuorum) return withoutQuorum(status, all);
  const { hosts, explained } = splitProblems(status);
  const [obstacle, remedy] = againstFailover(status);
  const isPlanned = hosts.length > 0 && hosts.every(({ kind }) => kind === Kind.PLANNED);
  const isOnlyPlanned = isPlanned && explained.every(({ kind }) => kind !== Kind.NEEDS_PERSON);
  const causes = [...hosts.map(({ text }) => sentence(text)), ...risks(status).slice(0, hosts.length ? 1 : 2)];
  const text = causes.length
    ? [...causes, running(all)]
    : [running(all), `${obstacle || 'The cluster tolerates a host failure'}.`];
  // What a planned absence means for each VM is in its row.
  const told = explained.filter(({ kind, goal }) => !isPlanned || kind !== Kind.PLANNED || goal === Goal.POWER);
  const advice = [
    isOnlyPlanned && 'This was requested. Nothing has failed, and you need not do anything.',
    ...hosts.map(({ remedy }) => remedy && sentence(remedy)),
    ...describeOnce(told),
    isPlanned ? obstacle && hosts.every(({ host }) => host) && 'Leave the other hosts on until it is back.' : remedy,
  ];
  const isGrave = ({ kind, goal, topic }: Problem) =>
    kind === Kind.NEEDS_PERSON && (goal === Goal.ONLINE || goal === Goal.POWER || topic === Topic.DAMAGE);
  const isWell = !obstacle && !causes.length && !explained.length;
  return {
    text: text.join(' '),
    advice: [...new Set(advice)].filter(Boolean).join('\n'),
    tone: status.problems.some(isGrave) ? 'bad' : isOnlyPlanned ? 'busy' : isWell ? 'good' : 'warn',
  };
}

function withoutQuorum({ members, answeredBy }: ClusterStatus, all: Vm[]): Verdict {
  const voters = members.filter(({ role }) => role !== 'learner');
  const missing = voters.filter(({ isReachable }) => !isReachable).map(({ name }) => name);
  const [reachable, needed] = [voters.length - missing.length, Math.floor(voters.length / 2) + 1];
  const tell = (state: Vm_State, text: string) => {
    const vms = all.filter((vm) => vm.state === state);
    return vms.length > 0 && `${text}: ${namesOf(vms)}.`;
  };
  const advice = [
    missing.length >= needed &&
      `Either ${some(missing)} are down, or ${answeredBy} is cut off from them. Try another host first: if its page works, only ${answeredBy} needs repair.`,
    reachable < needed
      ? `Check the power and the network of ${some(missing)}. As soon as ${needed} hosts are in contact, the cluster goes on by itself. Until then, nothing can be changed.`
      : 'Enough hosts are reachable, and they are choosing a leader. If this lasts, check their disks and their logs.',
    tell(Vm_State.FROZEN, 'Frozen (paused) until then, so that no VM can run twice'),
    tell(Vm_State.UNKNOWN, 'On a host that does not respond'),
    tell(Vm_State.RUNNING, 'Without failover, and so not frozen'),
  ];
  const text = `Only ${reachable} of ${voters.length} hosts ${reachable > 1 ? 'are' : 'is'} reachable. `;
  return {
    text: `${reachable < needed ? text : ''}The cluster has no majority (quorum).`,
    advice: advice.filter(Boolean).join('\n'),
    tone: 'bad',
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
        `If another host fails before ${namesAre(hosts)} back, the cluster loses its majority (quorum): it can then restart nothing, and may pause VMs.`,
      ];
    default:
      return ['Failover status is unknown', 'Reload the page.'];
  }
}
