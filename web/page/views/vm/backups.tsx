// The backups of one VM, in each target. Only the command line changes targets and plans.
import { api, sentence } from '../../api';
import { lastEnded, now } from '../../cluster';
import { age, bytes, consistency, time } from '../../format';
import type { BackupState, VmBackup } from '../../gen/backup_pb';
import type { Vm } from '../../gen/vm_pb';
import { attempt } from '../../notices';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Check, Field, Mistakes, useForm } from '../../parts/form';
import { Waiting, useLoaded } from '../../parts/load';
import { Facts, State, Table } from '../../parts/show';
import { go } from '../../route';
import { isAdmin, isOperator, me } from '../../session';
import { BackupFiles } from './backup-files';
import { wrongName } from './fields';

/** The server has to open the repository for each list. */
const LIST_EVERY_MS = 60_000;

/** As restic shows it. */
const shortId = ({ id }: VmBackup) => id.slice(0, 8);

async function load(id: string) {
  const { states } = await api.backups.listBackupStates({ id });
  // A limited user may not list the targets. The states name those of this VM; an empty name means the only one.
  if (me.value?.only) return { states, targets: states.map(({ target }) => target) };
  const { targets } = await api.backups.getBackupSettings({});
  return { states, targets: targets.map(({ name }) => name) };
}

export function Backups({ vm }: { vm: Vm }) {
  const loaded = useLoaded(() => load(vm.id), [lastEnded(vm.id, 'backup', 'backup-test')]);
  const { states, targets } = loaded.data ?? {};
  return (
    <>
      <Waiting {...loaded} />
      {states?.length === 0 ? (
        <p class="muted">This VM cannot be backed up: it has no disk of its own in a pool.</p>
      ) : targets?.length === 0 ? (
        <p class="muted">
          The cluster has no backup target yet. Add one with <code>plasmavmc backup target add NAME URL</code>.
        </p>
      ) : (
        targets?.map((target) => (
          <Target key={target} vm={vm} target={target} state={states?.find((state) => state.target === target)} />
        ))
      )}
    </>
  );
}

function Made({ atMs }: { atMs?: bigint }) {
  return atMs ? <>{`${age(now.value, atMs)} old, created ${time(atMs)}`}</> : <State of={['none', 'warn']} />;
}

function Target({ vm, target, state }: { vm: Vm; target: string; state?: BackupState }) {
  const request = { id: vm.id, target };
  const loaded = useLoaded(() => api.backups.listBackups(request), [lastEnded(vm.id, 'backup')], LIST_EVERY_MS);
  const facts = {
    'Last backup': <Made atMs={state?.lastAtMs} />,
    'Restore-tested': <Made atMs={state?.bootedAtMs} />,
    Plan: state?.plan || (
      <>
        none; create one with <code>plasmavmc backup plan set</code>
      </>
    ),
    Problem: state?.problem && <span class="problem">{sentence(state.problem)}</span>,
  };
  return (
    <section>
      <div class="toolbar">
        <h2>{target ? `Target ${target}` : 'Backups'}</h2>
        <div class="buttons">
          {isOperator.value && (
            <button
              class="primary"
              onClick={() => attempt(`back up ${vm.name}`, () => api.backups.createBackup(request))}
            >
              Back up now
            </button>
          )}
          {isAdmin.value && !!state?.lastAtMs && (
            <button
              title="Boots the last backup in another VM without a network"
              onClick={() => attempt(`test the backup of ${vm.name}`, () => api.backups.testBackup(request))}
            >
              Test
            </button>
          )}
        </div>
      </div>
      <div class="card">
        <Facts of={facts} />
      </div>
      <Waiting {...loaded} />
      <List vm={vm} backups={loaded.data?.backups} />
    </section>
  );
}

function List({ vm, backups }: { vm: Vm; backups?: VmBackup[] }) {
  return (
    <Table<VmBackup>
      label="Backups"
      items={backups?.toReversed()}
      empty="No backups on this target."
      columns={{
        ID: (backup) => <code>{shortId(backup)}</code>,
        Created: ({ createdAtMs }) => time(createdAtMs),
        Consistency: (backup) => <State of={consistency(backup)} />,
        Plan: ({ plan }) => plan || 'manual',
        Data: ({ dataBytes }) => bytes(dataBytes),
        Added: ({ addedBytes }) => bytes(addedBytes),
        ...(isAdmin.value && {
          Actions: (backup) => (
            <>
              <button aria-label={`Restore ${shortId(backup)}`} onClick={() => restoreInPlace(vm, backup)}>
                Restore…
              </button>{' '}
              <button
                aria-label={`Restore as a new VM: ${shortId(backup)}`}
                onClick={() => open(<RestoreAsNew backup={backup} />)}
              >
                Restore as a new VM…
              </button>{' '}
              <button
                aria-label={`Get files from ${shortId(backup)}`}
                onClick={() => open(<BackupFiles backup={backup} boot={() => boot(backup)} />)}
              >
                Get files…
              </button>
            </>
          ),
        }),
      }}
    />
  );
}

function restoreInPlace(vm: Vm, backup: VmBackup) {
  const consequence =
    `This discards data written since ${time(backup.createdAtMs)} and all snapshots of the VM. To recover them, revert to the snapshot “undo” within 24 hours. ` +
    'A running VM is powered off and restarted after the backup has been read.';
  confirm(`Restore ${vm.name} from backup ${shortId(backup)}?`, consequence, 'Restore', () =>
    api.backups.restoreBackup({ id: backup.id, target: backup.target, replaces: vm.id }),
  );
}

function boot(backup: VmBackup) {
  const newName = `backup-${shortId(backup)}`;
  const consequence =
    `The backup boots as VM ${newName}, without a network, and is deleted after 24 hours. ` +
    `To copy files from it, run: plasmavmc guest cp ${newName}:/PATH .`;
  confirm(`Boot backup ${shortId(backup)} in a temporary VM?`, consequence, 'Boot', async () => {
    await api.backups.restoreBackup({ id: backup.id, target: backup.target, newName, temporary: true });
    go('');
  });
}

function RestoreAsNew({ backup }: { backup: VmBackup }) {
  const form = useForm({ name: '', start: '', live: '' });
  async function send({ name, start, live }: typeof form.values) {
    Mistakes.check({ name: wrongName(name) });
    await api.backups.restoreBackup({
      id: backup.id,
      target: backup.target,
      newName: name,
      start: !!start,
      live: !!live,
    });
    // The new VM has no page until the backup is read. The first screen shows the progress.
    go('');
  }
  return (
    <FormDialog title={`Restore backup ${shortId(backup)} as a new VM`} form={form} action="Restore" send={send}>
      <p>The new VM gets its own network addresses. The original VM is not changed.</p>
      <Field label="Name" {...form.field('name')} />
      <Check label="Start after restore" {...form.field('start')} />
      <Check label="Live restore: start now, and copy the disks in the background" {...form.field('live')} />
    </FormDialog>
  );
}
