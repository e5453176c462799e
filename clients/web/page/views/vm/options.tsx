// The settings of a VM that are not hardware.
import { create } from '@bufbuild/protobuf';
import { findRow, hosts, outlines } from '../../cluster';
import { labelsOf, lines, words } from '../../format';
import { Host_State } from '../../gen/host_pb';
import { AffinitySchema, AgentPolicy, DependencySchema, HaPolicy, type VmSpec } from '../../gen/spec_pb';
import type { Vm } from '../../gen/vm_pb';
import { Check, Checks, Field, Form, Mistakes, numbered, wrongNumber } from '../../parts/form';
import { type Change, useChange } from './change';
import { LABELS_HINT, parseLabels, wrongLabels, wrongName } from './fields';

const AGENT_POLICIES = numbered({
  [AgentPolicy.REQUIRED]: 'guest agent',
  [AgentPolicy.OPTIONAL]: 'guest agent, or ACPI power button as fallback',
  [AgentPolicy.NONE]: 'ACPI power button (no guest agent)',
});
const HA_POLICIES = numbered({
  [HaPolicy.AUTO]: 'on, if possible',
  [HaPolicy.ON]: 'required: refuse changes that prevent it',
  [HaPolicy.OFF]: 'off',
});
const REPLICAS = numbered({ 1: 'none', 2: 'on one other host', 3: 'on two other hosts' });
const DEFAULT_PRIORITY = 100;

/** The specification has ids, and the form has names. */
const namesOf = (ids: string[] = []) => ids.map((id) => findRow(id)?.vm.peek().name ?? id).join();
const idsOf = (names: string) => words(names).map((name) => findRow(name)?.id ?? name);

const read = (spec: VmSpec, vm: Vm) => ({
  name: spec.name,
  labels: labelsOf(vm).join('\n'),
  notes: spec.notes,
  replicas: `${spec.replicas || 1}`,
  ha: `${spec.ha}`,
  agent: `${spec.agent}`,
  deletion_protection: spec.deletionProtection ? 'yes' : '',
  priority: `${spec.priority ?? DEFAULT_PRIORITY}`,
  start_delay_s: `${spec.startDelayS}`,
  depends_on: namesOf(spec.dependsOn.map(({ vm }) => vm)),
  hosts: spec.affinity?.hosts.join() ?? '',
  prefer_hosts: spec.affinity?.preferHosts.join() ?? '',
  apart_from: namesOf(spec.affinity?.apartFrom),
  together_with: namesOf(spec.affinity?.togetherWith),
  ssh_keys: spec.cloudInit?.sshKeys.join('\n') ?? '',
});

const CHANGE: Change<ReturnType<typeof read>> = {
  read,
  fieldOf: (path) => path.replace(/^(affinity|cloud_init)\./, '').split(/[.[]/)[0],
  write(spec, values, vm) {
    Mistakes.check({
      name: wrongName(values.name),
      labels: wrongLabels(values.labels),
      priority: wrongNumber(values.priority, 255),
      start_delay_s: wrongNumber(values.start_delay_s, 86_400),
    });
    const stored = read(spec, vm);
    const isChanged = (...names: (keyof typeof values)[]) => names.some((name) => values[name] !== stored[name]);
    spec.name = values.name;
    spec.notes = values.notes;
    spec.ha = Number(values.ha);
    spec.agent = Number(values.agent);
    spec.deletionProtection = !!values.deletion_protection;
    spec.startDelayS = Number(values.start_delay_s);
    if (isChanged('labels')) spec.labels = parseLabels(values.labels);
    if (isChanged('replicas')) spec.replicas = Number(values.replicas);
    if (isChanged('priority')) spec.priority = Number(values.priority);
    if (isChanged('ssh_keys') && spec.cloudInit) spec.cloudInit.sshKeys = lines(values.ssh_keys);
    if (isChanged('depends_on'))
      spec.dependsOn = idsOf(values.depends_on).map(
        (vm) => spec.dependsOn.find((it) => it.vm === vm) ?? create(DependencySchema, { vm }),
      );
    if (isChanged('hosts', 'prefer_hosts', 'apart_from', 'together_with')) {
      const rules = {
        hosts: words(values.hosts),
        preferHosts: words(values.prefer_hosts),
        apartFrom: idsOf(values.apart_from),
        togetherWith: idsOf(values.together_with),
      };
      spec.affinity = { ...(spec.affinity ?? create(AffinitySchema)), ...rules };
    }
  },
};

export function Options({ vm }: { vm: Vm }) {
  const { form, preview, send } = useChange(vm, CHANGE);
  const others = outlines.value.filter(({ id }) => id !== vm.id).map(({ name }) => name);
  const hostNames = hosts
    .peek()
    .filter(({ state }) => state !== Host_State.WITNESS)
    .map(({ name }) => name);
  const discard = form.isDirty && (
    <button type="button" onClick={form.reset}>
      Discard changes
    </button>
  );
  return (
    <div class="card narrow">
      <Form form={form} action="Save" send={send} buttons={discard}>
        <Field label="Name" {...form.field('name')} />
        <div class="row">
          <Field label="Labels" rows={3} hint={LABELS_HINT} {...form.field('labels')} />
          <Field label="Notes" rows={3} {...form.field('notes')} />
        </div>
        <div class="row">
          <Field
            label="Failover (HA)"
            options={HA_POLICIES}
            hint="Restart on another host if its own fails."
            {...form.field('ha')}
          />
          <Field
            label="Replica of the disks"
            options={REPLICAS}
            hint="Failover needs a replica or shared storage. With a replica, TRIM works only for Linux on SCSI."
            {...form.field('replicas')}
          />
        </div>
        <Field label="Shutdown and reboot method" options={AGENT_POLICIES} {...form.field('agent')} />
        <Check label="Deletion protection" {...form.field('deletion_protection')} />
        <details>
          <summary>Start order</summary>
          {others.length > 0 && <Checks label="Start after these VMs" names={others} {...form.field('depends_on')} />}
          <div class="row">
            <Field label="Start delay (seconds)" {...form.field('start_delay_s')} />
            <Field
              label="Priority"
              hint="0 to 255. Higher ones start and fail over first."
              {...form.field('priority')}
            />
          </div>
        </details>
        <details>
          <summary>Placement rules</summary>
          <Checks label="Prefer these hosts" names={hostNames} {...form.field('prefer_hosts')} />
          <Checks
            label="Only on these hosts"
            names={hostNames}
            hint="Select none to allow all."
            {...form.field('hosts')}
          />
          {others.length > 0 && (
            <Checks label="Never on the same host as" names={others} {...form.field('apart_from')} />
          )}
          {others.length > 0 && (
            <Checks label="Always on the same host as" names={others} {...form.field('together_with')} />
          )}
        </details>
        {/* A guest reads these only at its first boot. */}
        {vm.spec?.cloudInit && !vm.incarnation && (
          <details>
            <summary>First-boot setup (cloud-init)</summary>
            <Field label="SSH keys" rows={3} {...form.field('ssh_keys')} />
          </details>
        )}
        {preview}
      </Form>
    </div>
  );
}
