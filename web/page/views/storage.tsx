// Pools, and the volumes in them.
import { useSignal } from '@preact/signals';
import { Database, Plus, Trash2 } from 'lucide';
import { api } from '../api';
import { hosts, rows } from '../cluster';
import { bytes, mebibytes, time, words } from '../format';
import { Host_State } from '../gen/host_pb';
import type { PoolDefinition } from '../gen/pool_pb';
import type { PoolVolume } from '../gen/volume_pb';
import { FormDialog, confirm, open } from '../parts/dialog';
import { Check, Field, Mistakes, Subset, useForm, wrongSubset } from '../parts/form';
import { Waiting, useLoaded } from '../parts/load';
import { Menu } from '../parts/menu';
import { Button, Filter, Heading, Meter, Section, State, Table, share } from '../parts/show';
import { isAdmin } from '../session';
import { sentence } from '../words';
import { wrongName } from './vm/fields';

/** Every host has to read its pools for a list. */
const LIST_EVERY_MS = 15_000;

/** Without the id of the VM that it was created for. */
export const volumeName = ({ name }: PoolVolume) => name.split('.')[0] ?? name;

function NewPool({ done }: { done: () => void }) {
  const form = useForm({ name: '', directory: '', shared: '', hosts: '' });
  async function send({ name, directory, shared, hosts }: typeof form.values) {
    Mistakes.check({ name: wrongName(name), hosts: wrongSubset(hosts) });
    await api.pools.createPool({ pool: { name, directory: directory.trim(), shared: !!shared, hosts: words(hosts) } });
    done();
  }
  const names = hosts.value.filter(({ state }) => state !== Host_State.WITNESS).map(({ name }) => name);
  return (
    <FormDialog title="Add a pool" form={form} action="Add" send={send}>
      <p>A pool is a directory in which hosts keep the disks of VMs. Mount its file system on the hosts first.</p>
      <Field label="Name" {...form.field('name')} />
      <Field
        label="Directory"
        hint="An empty or new directory, such as /mnt/ssd/vms. Leave empty to use the system disk."
        {...form.field('directory')}
      />
      <Check
        label="Shared storage"
        hint="All hosts mount the same file system there, such as an NFS export."
        {...form.field('shared')}
      />
      <Subset all="On all hosts, including new ones" only="Only on some hosts" names={names} {...form.field('hosts')} />
    </FormDialog>
  );
}

function RemovePool({ name, done }: { name: string; done: () => void }) {
  const form = useForm({ force: '' });
  const send = ({ force }: typeof form.values) => api.pools.deletePool({ name, force: !!force }).then(done);
  return (
    <FormDialog title={`Remove pool ${name}?`} form={form} action="Remove" send={send} isDangerous>
      <p>It must contain no volumes. Its directories are kept. Images that are stored only there become unavailable.</p>
      <Check label="Remove it even if a host cannot confirm that it is empty" {...form.field('force')} />
    </FormDialog>
  );
}

function PoolCard({ name, definition, done }: { name: string; definition?: PoolDefinition; done: () => void }) {
  const places = hosts.value.flatMap(({ poolPlaces }) => poolPlaces.filter((place) => place.name === name));
  const remove = () => open(<RemovePool name={name} done={done} />);
  const actions = [isAdmin.value && !!definition && { label: 'Remove…', icon: Trash2, run: remove, isDangerous: true }];
  const kind = places.some(({ shared }) => shared)
    ? 'shared'
    : definition?.shared
      ? 'shared, not verified yet'
      : 'local';
  return (
    <Section
      title={name}
      icon={Database}
      actions={
        <>
          <span class="chip">{kind}</span>
          <Menu label={`Actions for pool ${name}`} actions={actions} />
        </>
      }
    >
      <p class="muted breaks">{definition?.directory || places[0]?.directory}</p>
      {places.map(({ host, freeMb, sizeMb }) => (
        <Meter
          key={host}
          label={host}
          percent={share(sizeMb - freeMb, sizeMb)}
          text={`${mebibytes(freeMb)} free of ${mebibytes(sizeMb)}`}
        />
      ))}
      {Object.entries(definition?.problems ?? {}).map(([host, problem]) => (
        <p key={host} class="banner warn">
          Unavailable on {host}: {sentence(problem)}
        </p>
      ))}
    </Section>
  );
}

function User({ volume }: { volume: PoolVolume }) {
  const { vm, disk, keptAtMs } = volume;
  if (disk)
    return (
      <>
        <a href={`#/vms/${vm}/hardware`}>{vm}</a> <span class="muted">{disk}</span>
      </>
    );
  const why = keptAtMs ? `, kept when ${vm} was deleted (${time(keptAtMs)})` : vm && `, was a disk of ${vm}`;
  return (
    <>
      <State of={[`unused${why}`, 'warn']} /> <div class="muted">File: {volumeName(volume)}</div>
    </>
  );
}

function Volumes() {
  const loaded = useLoaded(() => api.volumes.listVolumes({}), [rows.value.length], LIST_EVERY_MS);
  const filter = useSignal('');
  const remove = (volume: PoolVolume) =>
    confirm(`Delete volume ${volumeName(volume)}?`, 'All data on it is permanently deleted.', 'Delete', () =>
      api.volumes.deleteVolume({ pool: volume.pool, name: volume.name }).then(loaded.reload),
    );
  return (
    <>
      <div class="toolbar">
        <h2>Volumes</h2>
        <Filter label="Filter volumes" text={filter} />
      </div>
      <Waiting {...loaded} />
      {loaded.data?.missing.map((text) => (
        <p class="banner warn">Not listed: {sentence(text)}</p>
      ))}
      <Table<PoolVolume>
        label="Volumes"
        items={loaded.data?.volumes.filter((it) => [it.name, it.vm, it.pool, it.hosts].join().includes(filter.value))}
        empty="No volumes found. They are created with the disks of VMs."
        columns={{
          'VM and disk': (volume) => <User volume={volume} />,
          Pool: ({ pool }) => pool,
          Hosts: ({ hosts }) => hosts.join(', '),
          Size: ({ sizeMb }) => mebibytes(sizeMb),
          'Space used': ({ usedBytes }) => bytes(usedBytes),
          Actions:
            isAdmin.value &&
            ((volume) =>
              !volume.disk && (
                <Button kind="danger" label={`Delete ${volumeName(volume)}`} onClick={() => remove(volume)}>
                  Delete…
                </Button>
              )),
        }}
      />
    </>
  );
}

export function Storage() {
  const { data, failure, reload } = useLoaded(() => api.pools.listPools({}));
  const names = new Set([
    ...hosts.value.flatMap(({ state, pools }) => (state === Host_State.FENCED ? [] : pools)),
    ...(data?.pools.map(({ name }) => name) ?? []),
  ]);
  return (
    <>
      <Heading title="Storage">
        {isAdmin.value && (
          <Button kind="primary" icon={Plus} onClick={() => open(<NewPool done={reload} />)}>
            Add a pool
          </Button>
        )}
      </Heading>
      <Waiting data={names} failure={failure} />
      <div class="cards">
        {[...names].sort().map((name) => (
          <PoolCard key={name} name={name} definition={data?.pools.find((pool) => pool.name === name)} done={reload} />
        ))}
      </div>
      <Volumes />
    </>
  );
}
