// Dialogs for backup targets and plans.
import { api, maskOf } from '../../api';
import { findRow, rows } from '../../cluster';
import { count, some, words } from '../../format';
import type { BackupPlan, BackupTarget } from '../../gen/backup_pb';
import { announce, attempt } from '../../notices';
import { FormDialog, confirm, open } from '../../parts/dialog';
import {
  Check,
  Field,
  Mistakes,
  Subset,
  asOptions,
  numbered,
  useForm,
  wrongNumber,
  wrongSubset,
} from '../../parts/form';
import { Button, Copy } from '../../parts/show';
import { go } from '../../route';
import { saveFile } from '../../transfer';
import { PageError, explain, reasonOf, sentence } from '../../words';
import { LABELS_HINT, parseLabels, wrongLabels, wrongName } from '../vm/fields';

const [HOUR_S, DAY_S] = [3600, 86_400];
const INTERVALS: Record<number, string> = {
  300: 'every 5 minutes',
  900: 'every 15 minutes',
  [HOUR_S]: 'every hour',
  [6 * HOUR_S]: 'every 6 hours',
  [DAY_S]: 'every day',
  [7 * DAY_S]: 'every week',
};
const KINDS = {
  '': ['Directory, such as a NAS share', 'Mounted at the same path on every host, such as /mnt/nas/backups.'],
  'nfs:': ['NFS export', 'SERVER:/PATH. The hosts mount it by themselves.'],
  's3:': ['S3 bucket', 'https://HOST/BUCKET'],
  'sftp:': ['SFTP server', 'USER@HOST:PATH'],
  'rest:': ['restic REST server', 'https://USER:PASSWORD@HOST/PATH'],
} as const;

export const intervalText = (seconds: bigint) =>
  INTERVALS[Number(seconds)] ?? `every ${count(Math.round(Number(seconds) / 60), 'minute')}`;
export const clockText = (seconds: bigint) => new Date(Number(seconds) * 1000).toISOString().slice(11, 16);

const intervalOptions = (...current: bigint[]) =>
  numbered({ ...INTERVALS, ...Object.fromEntries(current.filter(Boolean).map((it) => [it, intervalText(it)])) });

/** Leads to the next step: a target, a plan, or the first backups. */
export async function setUpBackups() {
  const { targets, plans } = await api.backups.getBackupSettings({});
  if (plans.length) return backUpNow();
  go('backups');
  open(targets.length ? <EditPlan targets={targets} /> : <NewTarget />);
}

/** Backs up the VMs that have no backup, or a problem with it. */
export async function backUpNow() {
  const [{ states: all }, { targets }] = await Promise.all([
    api.backups.listBackupStates({}),
    api.backups.getBackupSettings({}),
  ]);
  if (!targets.length) throw new PageError('There is no backup target. An admin can add one under Backups.');
  const states = all.filter(({ transfer }) => !transfer);
  const due = states.filter(({ lastAtMs, problem }) => !lastAtMs || problem);
  for (const { vmId, vmName, target } of due.length ? due : states)
    await attempt(`back up ${vmName}`, () =>
      api.backups.createBackup({ id: vmId, target: target || targets[0]?.name }),
    );
}

/** Also edits an existing target. */
export function NewTarget({ target }: { target?: BackupTarget }) {
  const form = useForm({
    name: target?.name ?? '',
    kind: Object.keys(KINDS).find((prefix) => prefix && target?.url.startsWith(prefix)) ?? '',
    // The server hides a password or a token.
    url: target?.url.includes('***@') ? '' : (target?.url ?? ''),
    key: '',
    access_key_id: '',
    secret_access_key: '',
    region: '',
    ssh_key: '',
    known_hosts: '',
    appendOnly: target?.isAppendOnly ? 'yes' : '',
    offSite: target?.isOffSite ? 'yes' : '',
    upload_mbit: `${target?.uploadMbit || ''}`,
    force: '',
  });
  const kind = form.values.kind as keyof typeof KINDS;
  async function send({ name, url, key, appendOnly, force, offSite, upload_mbit, ...values }: typeof form.values) {
    Mistakes.check({
      name: wrongName(name),
      url: !target && !url.trim() && 'Enter where the backups are stored.',
      upload_mbit: wrongNumber(upload_mbit, 1_000_000),
    });
    const needed =
      { 's3:': ['access_key_id', 'secret_access_key', 'region'], 'sftp:': ['ssh_key', 'known_hosts'] }[
        kind as string
      ] ?? [];
    const credentials = Object.fromEntries(
      Object.entries(values).filter(([name, value]) => needed.includes(name) && value),
    );
    const address = url.trim().startsWith(kind) ? url.trim() : kind + url.trim();
    const request = {
      name,
      url: url.trim() && address,
      credentials,
      isAppendOnly: !!appendOnly,
      force: !!force,
      isOffSite: !!offSite,
      uploadMbit: Number(upload_mbit),
    };
    if (target) return void (await api.backups.updateBackupTarget(request));
    const added = await api.backups.addBackupTarget({ ...request, key: key.trim() });
    if (added.key) open(<ConfirmKey name={name} shownKey={added.key} />);
  }
  return (
    <FormDialog
      title={target ? `Backup target ${target.name}` : 'Add a backup target'}
      form={form}
      action={target ? 'Save' : 'Add'}
      send={send}
    >
      <p>
        {target
          ? 'An empty location and empty credentials stay as they are. Move the existing backups before you change the location.'
          : 'A target is where backups are stored. They are encrypted and deduplicated. Next, you save its key, and choose a schedule.'}
      </p>
      {!target && <Field label="Name" hint="Such as nas." {...form.field('name')} />}
      <Field
        label="Type"
        options={Object.entries(KINDS).map(([prefix, [text]]) => [prefix, text])}
        {...form.field('kind')}
      />
      <Field label="Location" hint={KINDS[kind][1]} {...form.field('url')} />
      {kind === 's3:' && (
        <div class="row">
          <Field label="Access key ID" {...form.field('access_key_id')} />
          <Field label="Secret access key" secret="new-password" {...form.field('secret_access_key')} />
          <Field label="Region" {...form.field('region')} />
        </div>
      )}
      {kind === 'sftp:' && <Field label="SSH private key" rows={3} {...form.field('ssh_key')} />}
      {kind === 'sftp:' && (
        <Field
          label="Host key of the server"
          rows={2}
          hint="A line as in known_hosts."
          {...form.field('known_hosts')}
        />
      )}
      <Check label="Off-site: it would survive a fire here" {...form.field('offSite')} />
      <details open={!!target || undefined}>
        <summary>Advanced</summary>
        {!target && (
          <Field
            label="Existing encryption key"
            secret="new-password"
            hint="Only if this location already holds backups."
            {...form.field('key')}
          />
        )}
        <Field
          label="Upload limit (Mbit/s)"
          hint="For all hosts together. Empty: none."
          {...form.field('upload_mbit')}
        />
        <Check label="Append-only: the cluster never deletes backups there" {...form.field('appendOnly')} />
        <Check
          label="Use it even if some hosts cannot open it"
          hint="Backups of their VMs will fail."
          {...form.field('force')}
        />
      </details>
    </FormDialog>
  );
}

export function ConfirmKey({ name, shownKey }: { name: string; shownKey?: string }) {
  const form = useForm({ key: '' });
  async function send({ key }: typeof form.values) {
    Mistakes.check({ key: !key.trim() && 'Paste the key from where you have saved it.' });
    await api.backups.confirmBackupKey({ name, key: key.trim() });
    const { targets, plans } = await api.backups.getBackupSettings({});
    if (!plans.length) open(<EditPlan targets={targets} />);
  }
  return (
    <FormDialog
      title={`Save the encryption key of ${name}`}
      form={form}
      action="Confirm"
      send={send}
      closeLabel={shownKey ? 'Close, and never show the key again' : 'Later'}
      isForced={!!shownKey}
    >
      <p>
        If the cluster is lost, the backups can only be read with this key. Keep a copy elsewhere, such as in a password
        manager.
      </p>
      {shownKey && (
        <>
          <Copy label="Encryption key (shown only once)" text={shownKey} />
          <p>
            <Button onClick={() => saveFile(`${name}.key`, [{ data: new TextEncoder().encode(shownKey) }])}>
              Save as a file
            </Button>
          </p>
        </>
      )}
      <Field
        label="Your saved copy of the key"
        hint="Paste it here to confirm that you have it."
        {...form.field('key')}
      />
    </FormDialog>
  );
}

const RETENTION = {
  keepLast: 'Most recent',
  keepHourly: 'Hourly',
  keepDaily: 'Daily',
  keepWeekly: 'Weekly',
  keepMonthly: 'Monthly',
  keepYearly: 'Yearly',
};
const KEPT = Object.keys(RETENTION) as (keyof typeof RETENTION)[];

/** A plan with names and labels covers only the VMs that match both. */
function lackLabels(names: string, labels: string) {
  const wanted = Object.entries(parseLabels(labels));
  const lacks = (name: string) => wanted.some(([key, value]) => findRow(name)?.vm.peek().spec?.labels[key] !== value);
  const left = words(names).filter(lacks);
  return left.length > 0 && `${some(left)} would not be backed up: this plan also requires the labels under Advanced.`;
}

export function EditPlan({ targets, plan }: { targets: BackupTarget[]; plan?: BackupPlan }) {
  const {
    everyS = BigInt(DAY_S),
    atS = 7200n,
    testEveryS = BigInt(7 * DAY_S),
    keepLast = 3,
    keepHourly = 0,
    keepDaily = 7,
    keepWeekly = 4,
    keepMonthly = 6,
    keepYearly = 0,
  } = plan ?? {};
  const form = useForm({
    name: plan?.name ?? 'nightly',
    target: plan?.target ?? targets[0]?.name ?? '',
    every_s: `${everyS}`,
    at_s: clockText(atS),
    time_zone: plan?.timeZone ?? Intl.DateTimeFormat().resolvedOptions().timeZone,
    vms: plan?.vms.join() ?? '',
    labels: Object.entries(plan?.labels ?? {})
      .map((label) => label.join('='))
      .join('\n'),
    test_every_s: `${testEveryS}`,
    keepLast: `${keepLast}`,
    keepHourly: `${keepHourly}`,
    keepDaily: `${keepDaily}`,
    keepWeekly: `${keepWeekly}`,
    keepMonthly: `${keepMonthly}`,
    keepYearly: `${keepYearly}`,
  });
  async function send(values: typeof form.values) {
    const [, hours, minutes] = values.at_s.trim().match(/^([01]?\d|2[0-3]):([0-5]\d)$/) ?? [];
    const isTaken = !plan && (await api.backups.getBackupSettings({})).plans.some(({ name }) => name === values.name);
    Mistakes.check({
      name: isTaken ? 'A plan with this name already exists.' : wrongName(values.name),
      at_s: !hours && 'Enter a time, such as 02:00.',
      vms: wrongSubset(values.vms) || lackLabels(values.vms, values.labels),
      labels: wrongLabels(values.labels),
      ...Object.fromEntries(KEPT.map((name) => [name, wrongNumber(values[name], 10_000)])),
    });
    const next = {
      name: values.name,
      target: values.target,
      vms: words(values.vms),
      labels: parseLabels(values.labels),
      everyS: BigInt(values.every_s),
      atS: BigInt(Number(hours) * HOUR_S + Number(minutes) * 60),
      timeZone: values.time_zone.trim(),
      testEveryS: BigInt(values.test_every_s),
      ...Object.fromEntries(KEPT.map((name) => [name, Number(values[name])])),
    };
    async function save(expireBackups: boolean) {
      const { warning } = await api.backups.setBackupPlan({ plan: next, updateMask: maskOf(next), expireBackups });
      announce(`Backup plan ${values.name} is saved.${warning && ` ${sentence(warning)}`}`);
    }
    await save(false).catch((error) => {
      if (reasonOf(error) !== 'WOULD_EXPIRE_BACKUPS') throw error;
      confirm('Keep fewer backups?', explain(error).text, 'Save and delete them', () => save(true));
    });
  }
  return (
    <FormDialog title={plan ? `Backup plan ${plan.name}` : 'New backup plan'} form={form} action="Save" send={send}>
      <div class="row">
        {!plan && <Field label="Name" {...form.field('name')} />}
        <Field label="Target" options={asOptions(targets.map(({ name }) => name))} {...form.field('target')} />
      </div>
      <div class="row">
        <Field label="Back up" options={intervalOptions(everyS)} {...form.field('every_s')} />
        <Field label="At" {...form.field('at_s')} />
        <Field label="Time zone" {...form.field('time_zone')} />
      </div>
      <Subset
        all={form.values.labels ? 'All VMs with the labels below' : 'All VMs, including new ones'}
        only="Only some VMs"
        names={rows.value.map((row) => row.vm.peek().name)}
        {...form.field('vms')}
      />
      <fieldset class="row">
        <legend>How many backups to keep</legend>
        {KEPT.map((name) => (
          <Field key={name} label={RETENTION[name]} {...form.field(name)} />
        ))}
      </fieldset>
      <details open={Object.keys(plan?.labels ?? {}).length > 0 || undefined}>
        <summary>Advanced</summary>
        <Field label="Only VMs with these labels" rows={2} hint={LABELS_HINT} {...form.field('labels')} />
      </details>
      <Field
        label="Restore test"
        options={[...intervalOptions(testEveryS), ['0', 'never']]}
        hint="Boots the latest backup in a temporary VM without a network, named backup-test-…, and waits for its guest agent."
        {...form.field('test_every_s')}
      />
      {!plan && <p class="muted">The first backups start now.</p>}
    </FormDialog>
  );
}

export function CheckTarget({ name }: { name: string }) {
  const form = useForm({ all: '' });
  return (
    <FormDialog
      title={`Check ${name} for damage`}
      form={form}
      action="Check"
      send={({ all }) => api.backups.checkBackupTarget({ name, readsData: !!all })}
    >
      <Check label="Read all data" hint="Slow. Otherwise only the index is checked." {...form.field('all')} />
    </FormDialog>
  );
}
