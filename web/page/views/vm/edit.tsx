// Changes a VM, and says beforehand what takes effect at once and what at the next start.
import { useSignal } from '@preact/signals';
import { useEffect, useRef } from 'preact/hooks';
import { api } from '../../api';
import { labelsOf, parseSize, some, typedSize } from '../../format';
import { AgentPolicy, HaPolicy } from '../../gen/spec_pb';
import type { Vm } from '../../gen/vm_pb';
import { Check, Field, Form, Mistakes, useForm } from '../../parts/form';
import { LABELS_HINT, mistakesIn, parseLabels, wrongSize } from './fields';

const PREVIEW_AFTER_MS = 250;
/** For each field of the form: the field of the specification, and its name for people. */
const FIELDS: Record<string, [path: string, name: string]> = {
  name: ['name', 'name'],
  vcpus: ['vcpus', 'vCPUs'],
  memory: ['memory_mb', 'memory'],
  replicas: ['replicas', 'replication'],
  ha: ['ha', 'HA'],
  agent: ['agent', 'shutdown method'],
  deletionProtection: ['deletion_protection', 'deletion protection'],
  labels: ['labels', 'labels'],
  notes: ['notes', 'notes'],
};
const about = (field: string) => FIELDS[field] ?? [field, `size of ${field.replace('disks.', 'disk ')}`];

const AGENT_POLICIES = [
  [`${AgentPolicy.REQUIRED}`, 'guest agent'],
  [`${AgentPolicy.OPTIONAL}`, 'guest agent, or ACPI power button as fallback'],
  [`${AgentPolicy.NONE}`, 'ACPI power button (no guest agent)'],
] as const;

function valuesOf(vm: Vm) {
  const { vcpus = 0, memoryMb = 0n, replicas = 1, ha = 0, agent = 0, notes = '', disks = [] } = vm.spec ?? {};
  const fixed = {
    name: vm.name,
    vcpus: `${vcpus}`,
    memory: typedSize(memoryMb),
    replicas: replicas > 1 ? 'yes' : '',
    ha: `${ha}`,
    agent: `${agent}`,
    deletionProtection: vm.spec?.deletionProtection ? 'yes' : '',
    labels: labelsOf(vm).join('\n'),
    notes,
  };
  const sizes: Record<string, string> = Object.fromEntries(
    disks.map(({ name, sizeMb }) => [`disks.${name}`, typedSize(sizeMb)]),
  );
  return Object.assign(sizes, fixed);
}

/** Only the changed fields are sent, so that what somebody else has changed meanwhile stays. */
function requestFor(vm: Vm, values: ReturnType<typeof valuesOf>, changed: string[]) {
  const sizes = changed.filter((field) => field.startsWith('disks.'));
  Mistakes.check({
    ...mistakesIn(values),
    ...Object.fromEntries(sizes.map((field) => [field, wrongSize(values[field] ?? '')])),
  });
  const spec = {
    name: values.name,
    vcpus: Number(values.vcpus),
    memoryMb: parseSize(values.memory),
    replicas: values.replicas ? 2 : 1,
    ha: Number(values.ha),
    agent: Number(values.agent),
    deletionProtection: !!values.deletionProtection,
    labels: parseLabels(values.labels),
    notes: values.notes,
    disks: vm.spec?.disks.map((disk) => ({
      ...disk,
      sizeMb: parseSize(values[`disks.${disk.name}`] ?? '') ?? disk.sizeMb,
    })),
  };
  const paths = [...new Set(changed.map((field) => FIELDS[field]?.[0] ?? 'disks'))];
  return { id: vm.id, spec, updateMask: { paths }, generation: vm.generation };
}

export function Edit({ vm }: { vm: Vm }) {
  const [stored, disks] = [valuesOf(vm), vm.spec?.disks ?? []];
  const form = useForm(stored, (path) => {
    const disk = disks[Number(path.match(/^disks\[(\d+)/)?.[1])];
    return disk ? `disks.${disk.name}` : Object.keys(FIELDS).find((field) => path.split(/[.[]/)[0] === about(field)[0]);
  });
  const changed = Object.keys(stored).filter((field) => stored[field] !== form.values[field]);
  // The labels are sent as a whole, so the user has to know the latest ones.
  const seenLabels = useRef(stored.labels);
  if (!changed.includes('labels')) seenLabels.current = stored.labels;
  const later = useSignal<string[]>();
  useEffect(() => {
    later.value = undefined;
    let isWanted = true;
    const timer = setTimeout(async () => {
      try {
        const preview = changed.length
          ? await api.vms.previewVmUpdate(requestFor(vm, form.values, changed))
          : undefined;
        if (!isWanted) return;
        later.value = preview?.atNextStart;
        form.show();
      } catch (error) {
        if (isWanted) form.show(error);
      }
    }, PREVIEW_AFTER_MS);
    return () => {
      isWanted = false;
      clearTimeout(timer);
    };
  }, [JSON.stringify(form.values), vm.pid]);
  const named = (waits: boolean) =>
    changed
      .map(about)
      .filter(([path]) => later.value?.includes(path) === waits)
      .map(([, name]) => name);
  async function send(values: typeof form.values) {
    if (!changed.length) return 'No changes to save.';
    const isStale = seenLabels.current !== stored.labels;
    seenLabels.current = stored.labels;
    Mistakes.check({
      labels:
        isStale &&
        `The labels have since been changed to: ${labelsOf(vm).join(', ') || 'none'}. Save again to overwrite them.`,
    });
    await api.vms.updateVm(requestFor(vm, values, changed));
    return named(true).length ? 'Saved. Shut down and start the VM to apply the pending changes.' : 'Saved.';
  }
  const policies = [
    [`${HaPolicy.AUTO}`, 'if possible'],
    [`${HaPolicy.ON}`, 'always'],
    [`${HaPolicy.OFF}`, 'never'],
  ] as const;
  return (
    <div class="card narrow">
      <Form
        form={form}
        action="Save"
        send={send}
        buttons={
          changed.length > 0 && (
            <button type="button" onClick={form.reset}>
              Discard changes
            </button>
          )
        }
      >
        <Field label="Name" {...form.field('name')} />
        <div class="row">
          <Field label="vCPUs" {...form.field('vcpus')} />
          <Field label="Memory" {...form.field('memory')} />
          {disks.map(({ name }) => (
            <Field key={name} label={`Disk ${name}`} hint="Can only be increased." {...form.field(`disks.${name}`)} />
          ))}
        </div>
        <Field label="HA: restart on another host after a host failure" options={policies} {...form.field('ha')} />
        <Field label="Shutdown and reboot method" options={AGENT_POLICIES} {...form.field('agent')} />
        {disks.length > 0 && <Check label="Keep a replica of the disks on a second host" {...form.field('replicas')} />}
        <Check label="Deletion protection" {...form.field('deletionProtection')} />
        <Field label="Labels" rows={2} hint={LABELS_HINT} {...form.field('labels')} />
        <Field label="Notes" rows={4} {...form.field('notes')} />
        <div role="status" class="preview">
          {named(false).length > 0 && (
            <p>
              <strong>Applies immediately:</strong> {some(named(false))}.
            </p>
          )}
          {named(true).length > 0 && (
            <p>
              <strong>Restart to apply:</strong> {some(named(true))}.
            </p>
          )}
        </div>
      </Form>
    </div>
  );
}
