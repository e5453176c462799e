// The backups in a target, of one VM or of all, and the ways to restore them.
import { CopyPlus, FolderOpen, History, Play, Trash2 } from 'lucide';
import { api } from '../../api';
import { findRow, isUnderWay, operations } from '../../cluster';
import { bytes, time } from '../../format';
import type { VmBackup } from '../../gen/backup_pb';
import { type Vm, Vm_State } from '../../gen/vm_pb';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Check, Field, Mistakes, useForm } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { Menu } from '../../parts/menu';
import { Consistency, Button, Table } from '../../parts/show';
import { go } from '../../route';
import { isAdmin } from '../../session';
import { explain, reasonOf } from '../../words';
import { wrongName } from '../vm/fields';
import { BackupFiles } from './files';

/** The server has to open the repository for each list. */
const LIST_EVERY_MS = 60_000;
const MAX_SHOWN = 300;
const LIVE = 'Start now, and copy the disks in the background';

/** As restic shows it. */
const shortId = ({ id }: VmBackup) => id.slice(0, 8);

/** Starts a restore that creates a VM. That VM has no page until the backup is read, so the first screen shows the progress. */
async function restoreAsVm(request: Parameters<typeof api.backups.restoreBackup>[0]) {
  const send = (dropAffinity: boolean) => api.backups.restoreBackup({ ...request, dropAffinity }).then(() => go(''));
  await send(false).catch((error) => {
    if (reasonOf(error) !== 'AFFINITY_CONFLICT') throw error;
    confirm(
      'Restore without the placement rules?',
      'The VM’s placement rules leave no host for it. You can restore it without them, and set new ones afterwards.',
      'Restore without the rules',
      () => send(true),
      { isDangerous: false },
    );
  });
}

function RestoreInPlace({ vm, backup }: { vm: Vm; backup: VmBackup }) {
  const form = useForm({ live: '', dead: '' });
  async function send({ live, dead }: typeof form.values) {
    const request = { id: backup.id, target: backup.target, replaces: vm.id, live: !!live };
    if (dead) return restoreAsVm({ ...request, hostIsDead: true, start: true });
    const restore = (discardUndo: boolean) => api.backups.restoreBackup({ ...request, discardUndo });
    await restore(false).catch((error) => {
      if (reasonOf(error) === 'WOULD_DISCARD')
        return confirm('Delete what the guest has written?', explain(error).text, 'Delete and restore', () =>
          restore(true),
        );
      if (reasonOf(error) !== 'UNDO_EXISTS') throw error;
      confirm(
        'Delete the snapshot “undo”?',
        `It has the disks that ${vm.name} had before its last revert or restore. This restore permanently deletes them.`,
        'Delete and restore',
        () => restore(true),
      );
    });
  }
  return (
    <FormDialog
      title={`Restore ${vm.name} to ${time(backup.createdAtMs)}?`}
      form={form}
      action="Restore"
      send={send}
      isDangerous
    >
      <p>
        {form.values.dead
          ? `The VM is deleted and created again from the backup. This cannot be undone: newer data stays only on ${vm.host}.`
          : 'This discards newer data and all snapshots of the VM. To get them back, revert to the snapshot “undo” within 24 hours. A running VM is powered off and restarted.'}
      </p>
      <Check label={LIVE} {...form.field('live')} />
      {[Vm_State.UNKNOWN, Vm_State.PENDING].includes(vm.state) && (
        <Check
          label={`${vm.host} is powered off: restore the VM on another host`}
          hint="If it is still running the VM, the VM will run twice."
          {...form.field('dead')}
        />
      )}
    </FormDialog>
  );
}

/** With `isDeleted`, the VM gets its old name and addresses back. */
function RestoreAsVm({ backup, isDeleted }: { backup: VmBackup; isDeleted?: boolean }) {
  const form = useForm({ name: `${backup.vmName}-restored`, start: isDeleted ? 'after' : '' });
  async function send({ name, start }: typeof form.values) {
    Mistakes.check({ name: !isDeleted && wrongName(name) });
    await restoreAsVm({
      id: backup.id,
      target: backup.target,
      newName: isDeleted ? '' : name,
      start: !!start,
      live: start === 'now',
    });
  }
  return (
    <FormDialog
      title={isDeleted ? `Restore the deleted VM ${backup.vmName}` : `Restore ${backup.vmName} as a new VM`}
      form={form}
      action="Restore"
      send={send}
    >
      <p>
        From the backup of {time(backup.createdAtMs)}.{' '}
        {isDeleted
          ? 'It gets its old name and addresses back.'
          : 'The new VM gets its own network addresses. The original VM is not changed.'}
      </p>
      {!isDeleted && <Field label="Name" {...form.field('name')} />}
      <Field
        label="Start the VM"
        options={[
          ['', 'no'],
          ['after', 'when it is restored'],
          ['now', 'now, and copy the disks in the background'],
        ]}
        {...form.field('start')}
      />
    </FormDialog>
  );
}

function boot(backup: VmBackup) {
  const newName = `backup-${shortId(backup)}`;
  const consequence = `The backup boots as VM ${newName}, without a network, and is deleted after 24 hours. Download files from it on its Guest tab.`;
  const send = () =>
    api.backups.restoreBackup({ id: backup.id, target: backup.target, newName, temporary: true }).then(() => go(''));
  confirm('Boot this backup in a temporary VM?', consequence, 'Boot', send, { isDangerous: false });
}

function Actions({ backup, vm, done }: { backup: VmBackup; vm?: Vm; done: () => void }) {
  const remove = () =>
    confirm(
      `Delete this backup of ${backup.vmName}?`,
      `The backup of ${time(backup.createdAtMs)} is permanently deleted.`,
      'Delete',
      () => api.backups.deleteBackup({ id: backup.id, target: backup.target }).then(done),
    );
  const ways = [
    vm
      ? {
          label: `Replace the disks of ${vm.name}…`,
          icon: History,
          run: () => open(<RestoreInPlace vm={vm} backup={backup} />),
        }
      : { label: 'Restore the deleted VM…', icon: History, run: () => open(<RestoreAsVm backup={backup} isDeleted />) },
    { label: 'Restore as a new VM…', icon: CopyPlus, run: () => open(<RestoreAsVm backup={backup} />) },
    { label: 'Boot in a temporary VM…', icon: Play, run: () => boot(backup) },
  ];
  return (
    <>
      <Button icon={FolderOpen} onClick={() => open(<BackupFiles backup={backup} />)}>
        Browse files
      </Button>
      <Menu label="Restore" icon={History} actions={ways} />
      <Menu
        label={`Actions for backup ${shortId(backup)}`}
        actions={[{ label: 'Delete…', icon: Trash2, run: remove, isDangerous: true }]}
      />
    </>
  );
}

export function BackupList({ target, vm, filter = '' }: { target: string; vm?: Vm; filter?: string }) {
  const lastBackup = operations.value.find(
    (it) => it.kind === 'backup' && !isUnderWay(it) && (!vm || it.vmId === vm.id),
  );
  const load = async () => ({ after: lastBackup?.id, ...(await api.backups.listBackups({ id: vm?.id, target })) });
  const loaded = useLoaded(load, [lastBackup?.id, target], LIST_EVERY_MS);
  // An empty list from before the last backup would deny that it exists.
  const data = loaded.data?.backups.length || loaded.data?.after === lastBackup?.id ? loaded.data : undefined;
  const found = data?.backups.filter(({ vmName }) => vmName.includes(filter)).reverse();
  const vmOf = ({ vmId }: VmBackup) => vm ?? findRow(vmId)?.vm.peek();
  return (
    <>
      <Waiting data={data} failure={loaded.failure} />
      <Table<VmBackup>
        label={`Backups in ${target}`}
        items={found?.slice(0, MAX_SHOWN)}
        keyOf={({ id }) => id}
        empty="No backups in this target yet."
        columns={{
          VM:
            !vm &&
            ((backup) => (
              <>
                {backup.vmName} {!vmOf(backup) && <span class="chip">deleted</span>}
              </>
            )),
          Created: (backup) => <span title={`ID ${shortId(backup)}`}>{time(backup.createdAtMs)}</span>,
          Consistency: (backup) => <Consistency of={backup} />,
          Plan: ({ plan }) => plan || 'manual',
          Size: ({ dataBytes }) => bytes(dataBytes),
          'New data': ({ addedBytes }) => bytes(addedBytes),
          Actions: isAdmin.value && ((backup) => <Actions backup={backup} vm={vmOf(backup)} done={loaded.reload} />),
        }}
      />
      {found?.[MAX_SHOWN] && (
        <p class="muted">
          Showing the latest {MAX_SHOWN} of {found.length}.
        </p>
      )}
    </>
  );
}
