// Dialogs for a second site: take over, rehearse, hand over, reclaim and watch.
import type { MessageInitShape } from '@bufbuild/protobuf';
import { api, maskOf } from '../../api';
import { now } from '../../cluster';
import { age, time, words } from '../../format';
import type { BackupState, BackupTarget, TakeOverOptionsSchema, TakeOverPlan, TakeOverVm } from '../../gen/backup_pb';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Check, Field, Mistakes, useForm, wrongNumber } from '../../parts/form';
import { Button, Table } from '../../parts/show';
import { isAdmin } from '../../session';
import { PageError, sentence } from '../../words';
import { intervalText } from './actions';

type Options = MessageInitShape<typeof TakeOverOptionsSchema>;
const [DAY_S, WEEK_S] = [86_400n, 604_800n];

export function TakeOver({ name, isRehearsal = false }: { name: string; isRehearsal?: boolean }) {
  const form = useForm({
    vms: '',
    except: '',
    at: '',
    ofHost: '',
    withUsers: '',
    noStart: '',
    copiesFirst: '',
    discardUndo: '',
  });
  async function send({ vms, except, at, ofHost, ...flags }: typeof form.values) {
    const isTime = /^\d{4}-\d\d-\d\d \d\d:\d\d$/.test(at.trim());
    const atMs = isTime ? Date.parse(at.trim().replace(' ', 'T')) : 0;
    Mistakes.check({
      at: !!at.trim() && !(atMs > 0 && atMs <= Date.now()) && 'Enter a past time, such as 2026-03-14 09:00.',
    });
    const options = {
      vms: words(vms),
      except: words(except),
      atMs: BigInt(atMs),
      isRehearsal,
      ofHost: ofHost.trim(),
      ...Object.fromEntries(Object.entries(flags).map(([flag, value]) => [flag, !!value])),
    };
    open(<Plan name={name} options={options} plan={await api.backups.planTakeOver({ name, options })} />);
  }
  return (
    <FormDialog
      title={`${isRehearsal ? 'Rehearse a take-over' : 'Take over'} from ${name}`}
      form={form}
      action="Show the plan"
      send={send}
    >
      <p>
        {isRehearsal
          ? 'Copies of the VMs boot from their backups in isolated networks, and are removed again. The real VMs and the backups are not changed.'
          : 'The VMs and settings of another cluster are restored here, and this cluster becomes their owner.'}
      </p>
      <div class="row">
        <Field label="Only these VMs" hint="Empty: all." {...form.field('vms')} />
        <Field label="Except these VMs" {...form.field('except')} />
      </div>
      <Field
        label="As of"
        hint="Such as 2026-03-14 09:00, before an attack. Empty: the latest backups."
        {...form.field('at')}
      />
      <Field
        label="Host of the other cluster"
        hint="Only if several clusters write to this target."
        {...form.field('ofHost')}
      />
      {!isRehearsal && (
        <>
          <Check label="Do not start the VMs" {...form.field('noStart')} />
          <Check
            label="Copy the disks before each VM starts"
            hint="For a slow link to the target."
            {...form.field('copiesFirst')}
          />
          <Check label="Delete the snapshot undo of VMs that come back" {...form.field('discardUndo')} />
          <Check
            label="Restore users even if this cluster is in use"
            hint="Users who were removed can log in again with their old secrets. Single sign-on and the SSH keys for new VMs are restored too."
            {...form.field('withUsers')}
          />
        </>
      )}
    </FormDialog>
  );
}

function Plan({ name, options, plan }: { name: string; options: Options; plan: TakeOverPlan }) {
  const form = useForm({ isDead: '' });
  const runsIn = plan.vms.find((vm) => vm.runsIn)?.runsIn;
  function send({ isDead }: typeof form.values) {
    if (runsIn && !isDead) throw new PageError(`Confirm that ${runsIn} is down, or hand the VMs over from there.`);
    return api.backups.takeOver({ name, options: { ...options, clusterIsDead: !!isDead } });
  }
  return (
    <FormDialog
      title={`From the backups of ${plan.source}`}
      form={form}
      action={options.isRehearsal ? 'Rehearse' : 'Take over'}
      send={send}
      isWide
      isDangerous={!options.isRehearsal}
    >
      <Table<TakeOverVm>
        label="VMs to restore"
        items={plan.vms}
        empty="No VM has to be restored."
        columns={{
          VM: (vm) => vm.name,
          'Age of its state': ({ backupAtMs }) =>
            backupAtMs ? <span title={time(backupAtMs)}>{age(now.value, backupAtMs)}</span> : 'no disks',
          Starts: ({ starts }) => (starts ? 'yes' : 'no'),
          Notes: ({ notes, problem }) =>
            problem ? <span class="problem">{sentence(problem)}</span> : notes.map((note) => sentence(note)).join(' '),
        }}
      />
      {plan.notes.map((note) => (
        <p class="muted">{sentence(note)}</p>
      ))}
      {runsIn && (
        <Check
          label={`I have made sure that ${runsIn} is down`}
          hint="Otherwise its VMs run twice, until it reaches the target and pauses them."
          {...form.field('isDead')}
        />
      )}
    </FormDialog>
  );
}

export const handOver = (id: string, name: string, target: string) =>
  confirm(
    `Hand ${name} over to another cluster?`,
    `It is shut down and backed up to ${target}. Another cluster can then take it over. It stays here with its disks, but cannot start.`,
    'Hand over',
    () => api.backups.handOverVm({ id, target }),
  );

function Reclaim({ vmId, vmName }: BackupState) {
  const form = useForm({ force: '' });
  const send = ({ force }: typeof form.values) => api.backups.reclaimVms({ vms: [vmId], force: !!force });
  return (
    <FormDialog title={`Reclaim ${vmName}?`} form={form} action="Reclaim" send={send} isDangerous>
      <p>
        It goes on with the disks that it has here. What it has written in another cluster is not brought back, and if
        it still runs there, it runs twice until that cluster notices. To get its newest data, hand it over there, and
        take it over here.
      </p>
      <Check label="Force it, even if another cluster has a newer state" {...form.field('force')} />
    </FormDialog>
  );
}

export const Transfer = (state: BackupState) => (
  <div>
    {sentence(`It ${state.transfer}`)}{' '}
    {isAdmin.value && (
      <Button label={`Reclaim ${state.vmName}`} onClick={() => open(<Reclaim {...state} />)}>
        Reclaim…
      </Button>
    )}
  </div>
);

export function Watch({ target: { name, watch } }: { target: BackupTarget }) {
  const { maxAgeS = 108_000n, rehearseEveryS = WEEK_S } = watch ?? {};
  const form = useForm({ max_age_s: `${maxAgeS / 60n}`, rehearse_every_s: `${rehearseEveryS}` });
  function send({ max_age_s: minutes, rehearse_every_s: seconds }: typeof form.values) {
    Mistakes.check({ max_age_s: wrongNumber(minutes, 1_000_000) });
    const next = { maxAgeS: BigInt(minutes) * 60n, rehearseEveryS: BigInt(seconds) };
    return api.backups.updateBackupTarget({ name, watch: next, updateMask: maskOf(next) });
  }
  return (
    <FormDialog title={`Watch ${name}`} form={form} action="Save" send={send}>
      <p>
        For a target that another cluster writes to. You get an alert when its backups get old, as when that site is
        gone, and when a rehearsal fails.
      </p>
      <Field label="Alert after (minutes without a backup)" hint="Empty: stop watching." {...form.field('max_age_s')} />
      <Field
        label="Rehearse"
        options={[...new Set([DAY_S, WEEK_S, rehearseEveryS, 0n])].map((it) => [
          `${it}`,
          it ? intervalText(it) : 'never',
        ])}
        {...form.field('rehearse_every_s')}
      />
    </FormDialog>
  );
}
