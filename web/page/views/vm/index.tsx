// One VM.
import { api, sentence } from '../../api';
import { rows } from '../../cluster';
import { addresses, count, labelsOf, mebibytes, time, vmState } from '../../format';
import type { Disk, Nic } from '../../gen/spec_pb';
import type { Vm } from '../../gen/vm_pb';
import { Waiting, useLoaded } from '../../parts/load';
import { Facts, Heading, State, Table, Tabs } from '../../parts/show';
import { route } from '../../route';
import { isOperator } from '../../session';
import { Activity } from '../activity';
import { Events } from '../log';
import { VmActions } from './actions';
import { Backups } from './backups';
import { Charts } from '../../parts/charts';
import { Console } from './console';
import { Edit } from './edit';
import { Snapshots } from './snapshots';

export function VmView() {
  const [, id = '', asked = ''] = route.value;
  const row = rows.value.find((row) => row.id === id || row.vm.peek().name === id);
  if (!row) {
    return (
      <>
        <Heading title="VM not found" />
        <p>
          The VM does not exist, or you do not have permission to view it. <a href="#/">Back to all VMs</a>
        </p>
      </>
    );
  }
  const vm = row.vm.value;
  const mayUse = isOperator.value;
  const tabs = {
    '': 'Summary',
    serial: mayUse && 'Console',
    screen: mayUse && 'Screen',
    edit: mayUse && 'Edit',
    snapshots: 'Snapshots',
    backups: 'Backups',
    why: 'Placement',
    events: 'Events',
  };
  const tab = Object.hasOwn(tabs, asked) ? asked : '';
  return (
    <>
      <Heading
        title={vm.name}
        beside={
          <span role="status">
            <State of={vmState(vm)} />
            {vm.host && (
              <>
                {' '}
                on <a href={`#/hosts/${vm.host}`}>{vm.host}</a>
              </>
            )}
          </span>
        }
      >
        {mayUse && <VmActions vms={[vm]} />}
      </Heading>
      {vm.reason && vmState(vm)[1] !== 'good' && <p class="muted">{sentence(vm.reason)}</p>}
      <Activity isMeant={({ vmId }) => vmId === vm.id} />
      <Tabs base={`vms/${id}`} tabs={tabs} current={tab} />
      {tab === '' && <Summary vm={vm} />}
      {(tab === 'serial' || tab === 'screen') && <Console key={tab} kind={tab} vm={vm} />}
      {tab === 'edit' && <Edit vm={vm} />}
      {tab === 'snapshots' && <Snapshots vm={vm} />}
      {tab === 'backups' && <Backups vm={vm} />}
      {tab === 'why' && <Why vm={vm} />}
      {tab === 'events' && <Events vm={vm.id} />}
    </>
  );
}

function diskText({ name, sizeMb, location, image }: Disk): string {
  const place = location?.location;
  return `${name}: ${mebibytes(sizeMb)} in ${place?.case === 'volume' ? `pool ${place.value.pool}` : place?.value}${image && `, from ${image}`}`;
}

const nicText = ({ name, network, mac }: Nic) =>
  `${name}: ${network.case === 'user' ? 'user network' : network.value}, ${mac}`;

function Summary({ vm }: { vm: Vm }) {
  const { spec } = vm;
  const isProtected = vm.leased && (vm.replication?.inSync.length ?? 2) > 1 && !vm.replication?.damaged;
  const failover = isProtected
    ? 'restarts on another host after a host failure'
    : 'not protected against a host failure';
  const facts = {
    Address: addresses(vm).join('\n'),
    'Log in': spec?.cloudInit && <code>plasmavmc vm ssh {vm.name}</code>,
    Size: spec && `${count(spec.vcpus, 'vCPU')}, ${mebibytes(spec.memoryMb)}`,
    Disks: spec?.disks.map(diskText).join('\n'),
    Replica: vm.replication?.summary,
    'Live restore': vm.liveRestore,
    Failover: vm.pid > 0 && failover,
    Network: spec?.nics.map(nicText).join('\n'),
    'Port forwarding': spec?.exposedPorts.map(({ port, guestPort }) => `host ${port} to guest ${guestPort}`).join(', '),
    'Guest agent': vm.pid > 0 && vm.agent.replace('not_asked', 'no response yet').replace('_', ' '),
    Warnings: [...vm.conditions.map(({ text }) => text), ...(vm.cloudInit?.errors ?? [])].join('\n'),
    Labels: labelsOf(vm).join('\n'),
    Notes: spec?.notes,
    Created: time(vm.createdAtMs),
    ID: vm.vmid,
  };
  return (
    <div class="columns">
      <div class="card">
        <Facts of={facts} />
      </div>
      {vm.pid > 0 ? <Charts vm={vm} /> : <p class="muted">Charts are available while the VM is running.</p>}
    </div>
  );
}

function Why({ vm }: { vm: Vm }) {
  const loaded = useLoaded(() => api.vms.explainVm({ id: vm.id }), [vm.state, vm.host]);
  const { summary, decisions, hosts } = loaded.data ?? {};
  return (
    <>
      <Waiting {...loaded} />
      {summary && <p class="lead">{sentence(summary)}</p>}
      <h2>Candidate hosts</h2>
      <Table
        label="Hosts"
        items={hosts}
        columns={{
          Host: ({ host }) => host,
          Eligible: ({ fits }) => <State of={fits ? ['yes', 'good'] : ['no', 'off']} />,
          Reason: ({ reasons }) => reasons.join('; '),
        }}
      />
      <h2>Decision history</h2>
      <Table
        label="Decisions"
        items={decisions}
        empty="No recent decisions."
        columns={{
          Time: ({ atMs }) => time(atMs),
          Decision: ({ text, evidence }) => (
            <>
              {sentence(text)}
              {evidence.length > 0 && (
                <details class="muted">
                  <summary>Evidence</summary>
                  {evidence.map((fact) => (
                    <div>{fact}</div>
                  ))}
                </details>
              )}
            </>
          ),
        }}
      />
    </>
  );
}
