// The snapshots of one VM.
import { api } from '../../api';
import { lastEnded } from '../../cluster';
import { consistency, some, time } from '../../format';
import type { Snapshot } from '../../gen/backup_pb';
import type { Vm } from '../../gen/vm_pb';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Field, Mistakes, useForm } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { State, Table } from '../../parts/show';
import { isOperator } from '../../session';
import { wrongName } from './fields';

export function Snapshots({ vm }: { vm: Vm }) {
  const loaded = useLoaded(
    () => api.snapshots.listSnapshots({ id: vm.id }),
    [lastEnded(vm.id, 'snapshot', 'revert', 'restore')],
  );
  const snapshots = loaded.data?.snapshots;
  const remove = (snapshot: string) =>
    confirm(`Delete snapshot ${snapshot}?`, 'What the guest sees stays as it is.', 'Delete', () =>
      api.snapshots.deleteSnapshot({ id: vm.id, snapshot }).then(loaded.reload),
    );
  return (
    <>
      <div class="toolbar">
        <span class="muted">A snapshot is in the same pool as the disks, so it is no backup.</span>
        {isOperator.value && (
          <button class="primary end" onClick={() => open(<Take vm={vm} />)}>
            Take a snapshot…
          </button>
        )}
      </div>
      <Waiting {...loaded} />
      <Table<Snapshot>
        label="Snapshots"
        items={snapshots?.toReversed()}
        empty="It has no snapshot."
        columns={{
          Name: ({ name }) => name,
          Taken: ({ createdAtMs }) => time(createdAtMs),
          'File systems': (snapshot) => <State of={consistency(snapshot)} />,
          Hosts: ({ hosts }) => some(hosts) || <State of={['none that answers', 'bad']} />,
          Description: ({ description }) => <span class="breaks">{description}</span>,
          ...(isOperator.value && {
            Actions: (snapshot) => (
              <>
                <button aria-label={`Revert to ${snapshot.name}`} onClick={() => revert(vm, snapshot, snapshots ?? [])}>
                  Revert…
                </button>{' '}
                <button aria-label={`Delete ${snapshot.name}`} onClick={() => remove(snapshot.name)}>
                  Delete…
                </button>
              </>
            ),
          }),
        }}
      />
    </>
  );
}

/** `all` has the oldest first. */
function revert(vm: Vm, snapshot: Snapshot, all: Snapshot[]) {
  const later = all.slice(all.indexOf(snapshot) + 1).map(({ name }) => name);
  const consequence =
    `What it has written since ${time(snapshot.createdAtMs)} is discarded, and so are all later snapshots` +
    `${later.length ? `: ${some(later)}` : ''}. If it runs, it is powered off and started again. ` +
    'For a day, the snapshot “undo” brings them back.';
  confirm(`Revert ${vm.name} to ${snapshot.name}?`, consequence, 'Revert', () =>
    api.snapshots.revertSnapshot({ id: vm.id, snapshot: snapshot.name }),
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
    <FormDialog title={`Take a snapshot of ${vm.name}`} form={form} action="Take" send={send}>
      <p>It keeps the content of the disks, but neither the memory nor the settings. A guest that runs goes on.</p>
      <Field label="Name" hint="If this is empty, it is made of the time." {...form.field('snapshot')} />
      <Field label="Description" {...form.field('description')} />
    </FormDialog>
  );
}
