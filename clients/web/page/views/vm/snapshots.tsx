// The snapshots of one VM, as a tree.
import { Camera, CopyPlus, History, MapPin, SearchCheck, Trash2 } from 'lucide';
import { api } from '../../api';
import { status } from '../../cluster';
import { Problem_Topic } from '../../gen/cluster_pb';
import { lastEnded } from '../../cluster';
import { time } from '../../format';
import type { Snapshot } from '../../gen/backup_pb';
import type { Vm } from '../../gen/vm_pb';
import { announce, attempt } from '../../notices';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Field, Mistakes, useForm } from '../../parts/form';
import { Icon } from '../../parts/icons';
import { Waiting, useLoaded } from '../../parts/load';
import { Menu } from '../../parts/menu';
import { Consistency, Button, Empty, State, Table } from '../../parts/show';
import { isOperator } from '../../session';
import { explain, reasonOf, sentence } from '../../words';
import { Clone } from './actions';
import { wrongName } from './fields';

/** Deeper snapshots are not indented further. */
const MAX_DEPTH = 12;

/** Without a snapshot, it stands for the VM as it is now. */
interface Node {
  depth: number;
  snapshot?: Snapshot;
}

/** Each snapshot, followed by its descendants. */
function flatten(all: Snapshot[], parent: Snapshot | undefined, depth: number): Node[] {
  const children = all.filter((snapshot) => snapshot.parent === (parent?.name ?? ''));
  const isHere = parent ? parent.isCurrent : !all.some(({ isCurrent }) => isCurrent);
  return [
    ...children.flatMap((snapshot) => [{ depth, snapshot }, ...flatten(all, snapshot, depth + 1)]),
    ...(isHere ? [{ depth }] : []),
  ];
}

function Actions({ vm, snapshot, done }: { vm: Vm; snapshot: Snapshot; done: () => void }) {
  const { name } = snapshot;
  const remove = () =>
    confirm(
      `Delete snapshot ${name}?`,
      'The current disks and other snapshots are not affected.',
      'Delete',
      async () => {
        const { warning } = await api.snapshots.deleteSnapshot({ id: vm.id, snapshot: name });
        if (warning) announce(`Deleted. ${sentence(warning)}`);
        done();
      },
    );
  const actions = [
    name !== 'undo' && { label: 'Clone…', icon: CopyPlus, run: () => open(<Clone vm={vm} snapshot={name} />) },
    { label: 'Delete…', icon: Trash2, run: remove, isDangerous: true },
  ];
  return (
    <>
      <Button icon={History} label={`Revert to ${name}`} onClick={() => attempt('revert', () => revert(vm, snapshot))}>
        Revert…
      </Button>
      <Menu label={`Actions for ${name}`} actions={actions} />
    </>
  );
}

export function Snapshots({ vm }: { vm: Vm }) {
  const loaded = useLoaded(
    () => api.snapshots.listSnapshots({ id: vm.id }),
    [lastEnded(vm.id, 'snapshot', 'revert', 'restore')],
  );
  const snapshots = loaded.data?.snapshots;
  const take = (text: string) =>
    isOperator.value && (
      <Button kind="primary" icon={Camera} onClick={() => open(<Take vm={vm} />)}>
        {text}
      </Button>
    );
  return (
    <>
      <div class="toolbar">
        <span class="muted">Snapshots are stored with the disks, and do not replace backups.</span>
        <div class="buttons">
          {isOperator.value && (
            <Button icon={SearchCheck} onClick={() => scrub(vm)}>
              Check disks and snapshots for damage…
            </Button>
          )}
          {isOperator.value && isDamaged(vm) && <Button onClick={() => acceptDamage(vm)}>Accept the damage…</Button>}
          {take('Take a snapshot…')}
        </div>
      </div>
      <Waiting {...loaded} />
      <Table<Node>
        label="Snapshots"
        items={snapshots && (snapshots.length ? flatten(snapshots, undefined, 0) : [])}
        keyOf={({ snapshot }) => snapshot?.name ?? ''}
        empty={
          <Empty icon={Camera} text="No snapshots. Take one before a risky change, and revert if it goes wrong.">
            {take('Take the first snapshot…')}
          </Empty>
        }
        columns={{
          Name: ({ depth, snapshot }) => (
            <span
              class={`node ${depth ? 'child' : ''} ${snapshot ? '' : 'here'}`}
              style={{ '--depth': Math.min(depth, MAX_DEPTH) }}
            >
              <Icon of={snapshot ? Camera : MapPin} /> {snapshot?.name ?? 'Current state'}
            </span>
          ),
          Created: ({ snapshot }) => snapshot && time(snapshot.createdAtMs),
          Consistency: ({ snapshot }) =>
            snapshot &&
            (snapshot.hosts.length ? <Consistency of={snapshot} /> : <State of={['its hosts are offline', 'bad']} />),
          Description: ({ snapshot }) => (
            <span class="breaks">
              {snapshot?.name === 'undo'
                ? 'Taken automatically before the last revert or restore. Kept for 24 hours.'
                : snapshot?.description}
            </span>
          ),
          Actions:
            isOperator.value &&
            (({ snapshot }) => snapshot && <Actions vm={vm} snapshot={snapshot} done={loaded.reload} />),
        }}
      />
    </>
  );
}

function scrub({ id, name }: Vm) {
  const consequence =
    'Each host reads its copy of the disks and snapshots, and repairs damage from the other copy, if there is one. The VM keeps running.';
  confirm(`Check the disks of ${name} for damage (scrub)?`, consequence, 'Check', () => api.snapshots.scrubVm({ id }), {
    isDangerous: false,
  });
}

const isDamaged = ({ name }: Vm) =>
  status.value?.problems.some(({ topic, vm }) => topic === Problem_Topic.DAMAGE && vm === name);

function acceptDamage({ id, name }: Vm) {
  const consequence =
    'If no copy is intact, the damaged data is kept as it is, and backups work again. What cannot be read becomes zeros.\n' +
    'This cannot be undone, and no later check reports this damage. Keep the last good backup.';
  const send = () => api.snapshots.scrubVm({ id, acceptDamage: true });
  confirm(`Accept the damage of ${name}?`, consequence, 'Accept', send, { toType: name });
}

async function revert(vm: Vm, snapshot: Snapshot) {
  const hasUndo = (await api.snapshots.listSnapshots({ id: vm.id })).snapshots.some(({ name }) => name === 'undo');
  const discardsUndo = hasUndo && snapshot.name !== 'undo';
  // Undoing a restore gives up later snapshots, and asks about that.
  const kept = snapshot.name === 'undo' ? '' : ' Later snapshots are kept.';
  const consequence =
    `The disks return to snapshot ${snapshot.name} of ${time(snapshot.createdAtMs)}.${kept} A running VM is powered off and restarted.\n` +
    'You can undo this for 24 hours, or until the next revert: revert to the snapshot “undo”.' +
    (discardsUndo ? ' The “undo” of the previous revert is deleted now.' : '');
  const send = (discardUndo: boolean) =>
    api.snapshots.revertSnapshot({ id: vm.id, snapshot: snapshot.name, discardUndo });
  confirm(`Revert ${vm.name} to ${snapshot.name}?`, consequence, 'Revert', () =>
    send(discardsUndo).catch((error) => {
      if (reasonOf(error) !== 'WOULD_DISCARD') throw error;
      confirm('Give up these snapshots?', explain(error).text, 'Give up and revert', () => send(true));
    }),
  );
}

/** Such as `s-20261226-093015`, in UTC, as the command line names it. */
const nameOfNow = () => `s-${new Date().toISOString().slice(0, 19).replace(/[-:]/g, '').replace('T', '-')}`;

function Take({ vm }: { vm: Vm }) {
  const form = useForm({ snapshot: '', description: '' });
  function send({ snapshot, description }: typeof form.values) {
    Mistakes.check({ snapshot: snapshot && wrongName(snapshot) });
    return api.snapshots.createSnapshot({ id: vm.id, snapshot: snapshot || nameOfNow(), description });
  }
  return (
    <FormDialog title={`Take a snapshot of ${vm.name}`} form={form} action="Take snapshot" send={send}>
      <p>A snapshot saves the disk contents, but not memory or configuration. A running VM keeps running.</p>
      <Field label="Name" hint="Leave empty to use a timestamp." {...form.field('snapshot')} />
      <Field label="Description" {...form.field('description')} />
    </FormDialog>
  );
}
