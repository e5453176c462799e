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
import { Clone } from './actions';
import { wrongName } from './fields';

export function Snapshots({ vm }: { vm: Vm }) {
  const loaded = useLoaded(
    () => api.snapshots.listSnapshots({ id: vm.id }),
    [lastEnded(vm.id, 'snapshot', 'revert', 'restore')],
  );
  const snapshots = loaded.data?.snapshots;
  const remove = (snapshot: string) =>
    confirm(`Delete snapshot ${snapshot}?`, 'The current disk contents are not affected.', 'Delete', () =>
      api.snapshots.deleteSnapshot({ id: vm.id, snapshot }).then(loaded.reload),
    );
  return (
    <>
      <div class="toolbar">
        <span class="muted">Snapshots are stored in the same pool as the disks and do not replace backups.</span>
        {isOperator.value && (
          <button class="primary end" onClick={() => open(<Take vm={vm} />)}>
            Take a snapshot…
          </button>
        )}
        {isOperator.value && vm.replication && <button onClick={() => scrub(vm)}>Scrub…</button>}
      </div>
      <Waiting {...loaded} />
      <Table<Snapshot>
        label="Snapshots"
        items={snapshots?.toReversed()}
        empty="No snapshots."
        columns={{
          Name: ({ name }) => name,
          Created: ({ createdAtMs }) => time(createdAtMs),
          Consistency: (snapshot) => <State of={consistency(snapshot)} />,
          Hosts: ({ hosts }) => some(hosts) || <State of={['none reachable', 'bad']} />,
          Description: ({ description }) => <span class="breaks">{description}</span>,
          ...(isOperator.value && {
            Actions: (snapshot) => (
              <>
                <button aria-label={`Revert to ${snapshot.name}`} onClick={() => revert(vm, snapshot)}>
                  Revert…
                </button>{' '}
                {snapshot.name !== 'undo' && (
                  <button
                    aria-label={`Clone ${snapshot.name}`}
                    onClick={() => open(<Clone vm={vm} snapshot={snapshot.name} />)}
                  >
                    Clone…
                  </button>
                )}{' '}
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

function scrub({ id, name }: Vm) {
  const consequence = 'Each host verifies its replica, and repairs damage from the other one. The VM keeps running.';
  confirm(`Scrub the disks of ${name}?`, consequence, 'Scrub', () => api.snapshots.scrubVm({ id }));
}

function revert(vm: Vm, snapshot: Snapshot) {
  const consequence =
    `The disks return to ${time(snapshot.createdAtMs)}, and data that is in no snapshot is discarded. ` +
    'Later snapshots are kept. A running VM is powered off and restarted. ' +
    'To recover the discarded data, revert to the snapshot “undo” within 24 hours.';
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
    <FormDialog title={`Take a snapshot of ${vm.name}`} form={form} action="Take snapshot" send={send}>
      <p>A snapshot saves the disk contents, but not memory or configuration. A running VM keeps running.</p>
      <Field label="Name" hint="Leave empty to use a timestamp." {...form.field('snapshot')} />
      <Field label="Description" {...form.field('description')} />
    </FormDialog>
  );
}
