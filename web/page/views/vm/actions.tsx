// The buttons that act on one VM, or on several. Each concerns only the VMs whose state allows it.
import { api } from '../../api';
import { hosts } from '../../cluster';
import { hostState, some } from '../../format';
import { type Vm, Vm_State } from '../../gen/vm_pb';
import { attempt } from '../../notices';
import { FormDialog, confirm, open } from '../../parts/dialog';
import { Check, Field, Mistakes, useForm } from '../../parts/form';
import { useLoaded } from '../../parts/load';
import { wrongName } from './fields';

const namesOf = (vms: Vm[]) => some(vms.map(({ name }) => name));

function each(vms: Vm[], verb: string, call: (id: string) => Promise<unknown>) {
  return Promise.all(vms.map(({ id, name }) => attempt(`${verb} ${name}`, () => call(id))));
}

export function VmActions({ vms }: { vms: Vm[] }) {
  const inState = (...states: Vm_State[]) => vms.filter((vm) => states.includes(vm.state) && !vm.deleting);
  const { RUNNING, PAUSED, STOPPED, FAILED } = Vm_State;
  const single = vms.length === 1 ? inState(RUNNING, PAUSED, STOPPED) : [];
  const actions: [label: string, vms: Vm[], act: (vms: Vm[]) => unknown][] = [
    ['Start', inState(STOPPED, FAILED), (vms) => each(vms, 'start', (id) => api.vms.startVm({ id }))],
    ['Resume', inState(PAUSED), (vms) => each(vms, 'resume', (id) => api.vms.resumeVm({ id }))],
    ['Shut down', inState(RUNNING), (vms) => each(vms, 'shut down', (id) => api.vms.stopVm({ id }))],
    ['Reboot', inState(RUNNING), (vms) => each(vms, 'reboot', (id) => api.vms.rebootVm({ id }))],
    ['Migrate…', hosts.value.length > 1 ? inState(RUNNING, PAUSED, STOPPED) : [], (vms) => open(<Migrate vms={vms} />)],
    ['Clone…', single, ([vm]) => vm && open(<Clone vm={vm} />)],
    ['Move disks…', single.filter((vm) => poolsOf(vm).length > 1), ([vm]) => vm && open(<MoveDisks vm={vm} />)],
    ['Power off…', vms.filter((vm) => vm.state !== STOPPED && !vm.deleting), powerOff],
    ['Delete…', vms.filter((vm) => !vm.deleting), (vms) => open(<Delete vms={vms} />)],
  ];
  return (
    <>
      {actions.map(
        ([label, vms, act]) =>
          vms.length > 0 && (
            <button key={label} onClick={() => act(vms)}>
              {label}
            </button>
          ),
      )}
    </>
  );
}

function powerOff(vms: Vm[]) {
  const consequence = 'This is like pulling the plug: data that the guest has not written to disk is lost.';
  confirm(`Power off ${namesOf(vms)}?`, consequence, 'Power off', () =>
    each(vms, 'power off', (id) => api.vms.stopVm({ id, force: true })),
  );
}

export function Clone({ vm, snapshot }: { vm: Vm; snapshot?: string }) {
  const form = useForm({ name: '', start: 'on' });
  function send({ name, start }: typeof form.values) {
    Mistakes.check({ name: wrongName(name) });
    return api.vms.cloneVm({ id: vm.id, name, snapshot, poweredOff: !start });
  }
  return (
    <FormDialog
      title={`Clone ${snapshot ? `snapshot ${snapshot} of ` : ''}${vm.name}`}
      form={form}
      action="Clone"
      send={send}
    >
      <p>The clone gets a copy of the disks and its own network addresses. A running VM keeps running.</p>
      <Field label="Name" {...form.field('name')} />
      <Check label="Start the clone" {...form.field('start')} />
    </FormDialog>
  );
}

const poolsOf = (vm: Vm) => hosts.value.find(({ name }) => name === vm.host)?.pools ?? [];

function MoveDisks({ vm }: { vm: Vm }) {
  const form = useForm({ pool: '', disk: '' });
  const options = (empty: string, names: string[]) => ['', ...names].map((name) => [name, name || empty] as const);
  function send({ pool, disk }: typeof form.values) {
    Mistakes.check({ pool: pool ? '' : 'Choose a pool.' });
    return api.volumes.moveVmDisks({ id: vm.id, pool, disks: disk ? [disk] : [] });
  }
  return (
    <FormDialog title={`Move the disks of ${vm.name}`} form={form} action="Move" send={send}>
      <p>The VM keeps running. A replicated VM is not protected until its new replica is in sync.</p>
      <Field
        label="Disk"
        options={options('all', vm.spec?.disks.map(({ name }) => name) ?? [])}
        {...form.field('disk')}
      />
      <Field label="Destination pool" options={options('choose…', poolsOf(vm))} {...form.field('pool')} />
    </FormDialog>
  );
}

function Migrate({ vms }: { vms: Vm[] }) {
  const form = useForm({ host: '' });
  const only = vms.length === 1 ? vms[0] : undefined;
  const verdicts = useLoaded(async () => (only ? (await api.vms.explainVm({ id: only.id })).hosts : [])).data;
  const targets = hosts.value.filter(
    (host) => hostState(host)[1] === 'good' && vms.some((vm) => vm.host !== host.name),
  );
  const against = verdicts?.find(({ host, fits }) => host === form.values.host && !fits)?.reasons.join('; ');
  function send({ host }: typeof form.values) {
    const migrate = (id: string) =>
      api.vms.migrateVm({ id, host, cold: vms.some((vm) => vm.id === id && vm.state === Vm_State.STOPPED) });
    // The refusal for one VM is shown in the dialog, where another host can be chosen.
    if (only) return migrate(only.id);
    return each(
      vms.filter((vm) => vm.host !== host),
      'migrate',
      migrate,
    );
  }
  return (
    <FormDialog title={`Migrate ${namesOf(vms)}`} form={form} action="Migrate" send={send}>
      <p>
        Running VMs are live-migrated and keep their memory and connections. If migration fails, the VM keeps running on
        the source host.
      </p>
      <Field
        label="Destination host"
        options={[['', 'automatic'], ...targets.map(({ name }) => [name, name] as const)]}
        hint={against && `Currently not eligible: ${against}.`}
        {...form.field('host')}
      />
    </FormDialog>
  );
}

function Delete({ vms }: { vms: Vm[] }) {
  const form = useForm({ keep: '' });
  const force = vms.some((vm) => vm.state !== Vm_State.STOPPED);
  const send = ({ keep }: typeof form.values) =>
    each(vms, 'delete', (id) => api.vms.deleteVm({ id, force, keepDisks: !!keep }));
  return (
    <FormDialog title={`Delete ${namesOf(vms)}?`} form={form} action="Delete" send={send} isDangerous>
      <p>
        {force && 'Running VMs are powered off first. '}
        {form.values.keep ? 'The disks are kept in their pools.' : 'All data on the disks is permanently deleted.'}
      </p>
      <Check label="Keep the disks" {...form.field('keep')} />
    </FormDialog>
  );
}
