/**
 * The sample collection: short documents on eight topics. Each combines a subject with an aspect of its topic.
 *
 * No model made the embeddings. Each word has a fixed random direction, and an embedding is the sum of the directions
 * of its words, in which rare words weigh more. So texts are near each other if they share words. Pure.
 */
import type { CollectionRequest, VectorItem } from '#client/index.ts';

export const sampleName = 'sample';
const dimension = 96;
export const sampleDefinition: CollectionRequest = {
  dimension,
  metric: 'cosine',
  shards: 16,
  textSearch: { field: 'text', language: 'english' },
};

/** Each line is `<name>: <sentence>`. In the name of an aspect, `_` stands for the subject. */
const topics: Readonly<Record<string, { readonly subjects: string; readonly aspects: string }>> = {
  astronomy: {
    subjects: `Mars: Mars is a cold red planet with dust storms and two small moons.
      Jupiter: Jupiter is the largest planet, with bands of cloud and four bright moons.
      Saturn: Saturn is a giant planet whose rings are made of ice.
      Venus: Venus is the brightest planet, hidden under thick cloud.
      the Moon: The Moon shows its craters best along the edge of its shadow.
      the Orion Nebula: The Orion Nebula is a cloud of gas in which young stars form.
      the Pleiades: The Pleiades are a cluster of young blue stars.
      the Andromeda Galaxy: The Andromeda Galaxy is a spiral of distant stars.`,
    aspects: `Finding _ in the night sky: Use a star chart, and give your eyes time to adapt to the dark sky.
      _ through a small telescope: Begin with a weak eyepiece, and let the telescope cool under the night sky.
      Photographing _: Put the camera on the telescope, and stack many short exposures of the sky.
      When to observe _: Observe on a clear, calm night, when it stands high in the sky.
      Sketching _ at the eyepiece: A soft pencil and a red lamp are enough for a night at the telescope.`,
  },
  baking: {
    subjects: `sourdough bread: Sourdough bread rises slowly with wild yeast and has a thick crust.
      rye bread: Rye bread is dark and dense, and needs a sour starter.
      baguettes: Baguettes are long loaves of white bread with a thin crust.
      focaccia: Focaccia is a flat bread with olive oil, salt and rosemary.
      croissants: Croissants are a pastry of many layers of cold butter.
      brioche: Brioche is a soft, sweet loaf with eggs and butter.
      cinnamon rolls: Cinnamon rolls are a sweet pastry filled with butter and sugar.
      apple pie: Apple pie is a sweet pastry with fruit under a crisp lid.`,
    aspects: `Choosing flour for _: Flour with more protein takes more water, and makes a stronger dough.
      Mixing the dough for _: Weigh flour and water, and stop mixing when the dough is smooth.
      The right oven for _: Heat the oven early, and bake the dough until it is deep brown.
      Preparing _ the night before: Dough that rests in the fridge is ready for the oven in the morning.
      Common mistakes with _: Too much flour dries the dough, and a cool oven leaves it pale.`,
  },
  gardening: {
    subjects: `tomatoes: Tomatoes need warmth and a stake, and ripen their fruit in late summer.
      peppers: Peppers grow slowly, and need warmth to ripen their fruit.
      carrots: Carrots are roots that grow straight in loose sand.
      potatoes: Potatoes form their tubers in loose earth that is heaped over the roots.
      basil: Basil is a tender herb whose leaves do not survive a frost.
      mint: Mint is a hardy herb with fragrant leaves, and it spreads quickly.
      roses: Roses are thorny shrubs with fragrant flowers.
      lavender: Lavender is a low shrub whose fragrant flowers attract bees.`,
    aspects: `Planting _ in spring: Wait until the soil of the garden is warm, and leave room for each plant.
      Watering _: Water the soil in the morning, so that the plant is dry by the evening.
      The best soil for _: Compost feeds the plant, and improves the soil of any garden.
      Growing _ on a balcony: A large pot with fresh soil gives the plant a small garden of its own.
      Protecting _ from pests: Look over each plant in the garden once a week for aphids and slugs.`,
  },
  music: {
    subjects: `the violin: The violin has four strings that are played with a bow.
      the cello: The cello has four deep strings, and is played seated with a bow.
      the guitar: The guitar has six strings that are plucked over frets.
      the piano: The piano has a keyboard whose hammers strike strings.
      the organ: The organ has a keyboard and pedals that send wind through pipes.
      the flute: The flute is a woodwind that sounds when breath crosses a hole.
      the clarinet: The clarinet is a woodwind in which breath moves a single reed.
      the trumpet: The trumpet is made of brass, and needs firm lips and steady breath.`,
    aspects: `First lessons on _: A teacher shows you how to sit or stand, and how to play a simple melody.
      Practising scales on _: Play slowly with a metronome, and listen to the tone of each note.
      Playing _ in an ensemble: Count the rests, and listen to the melody while you play your own notes.
      Recording _ at home: Move the microphone until each note has the tone that you hear when you play.
      Improvising on _: Take three notes of a melody, and play them in a new rhythm.`,
  },
  hiking: {
    subjects: `the Alps: The Alps have steep mountain passes, glaciers and staffed huts.
      the Pyrenees: The Pyrenees are mountains with steep passes and small lakes.
      Patagonia: Patagonia has granite mountains, glaciers and a fierce wind.
      Iceland: Iceland has lava fields, glaciers and cold rivers to wade through.
      Lapland: Lapland has wide tundra, cold rivers and light summer nights.
      the Scottish Highlands: The Scottish Highlands have wet moors, lakes and sudden fog.
      the Grand Canyon: The Grand Canyon is a desert of red rock, with heat and little shade.
      the Atlas: The Atlas rises from the desert, with dry valleys and little shade.`,
    aspects: `A week on foot in _: Plan short stages on the trail, and walk with a light backpack.
      What to pack for _: Worn boots, a map and a warm layer belong in the backpack on every trail.
      Camping in _: Pitch the tent away from the trail, and carry all waste out in your backpack.
      Finding your way in _: Compare the map with the trail at each junction as you walk.
      Day walks in _: Start on the trail early, and decide on the map where you will turn back.`,
  },
  databases: {
    subjects: `B-tree indexes: A B-tree index keeps keys in order, so that a search reads few pages.
      vector indexes: A vector index links near embeddings, so that a search reads few rows.
      replication: Replication sends the log of committed changes to other nodes.
      backups: A backup and the log of later changes restore any past moment.
      transactions: A transaction commits all of its changes or none of them.
      locks: A lock makes one transaction wait until another one commits.
      vacuum: Vacuum frees the pages of dead rows for new ones.
      partitions: Partitions split the rows of a large table by their keys.`,
    aspects: `An introduction to _: Try it in a small database, and watch what each query does.
      Monitoring _: The statistics of the database server show which query is waiting.
      Tuning _: Change one setting of the database server at a time, and measure the same query again.
      Testing _ under load: Run each query from many clients against a copy of the database.
      Troubleshooting _: The log of the database server usually names the query that was involved.`,
  },
  birds: {
    subjects: `robins: Robins are small songbirds with an orange breast that live in hedges.
      blackbirds: Blackbirds are songbirds that sing from roofs and hedges at dusk.
      swallows: Swallows catch insects in flight, and migrate south in autumn.
      cranes: Cranes rest in marshes, and migrate in long, loud lines.
      herons: Herons stand still in marshes and rivers, and wait for fish.
      kingfishers: Kingfishers are bright blue, and dive for fish in clear rivers.
      owls: Owls hunt mice in the dark, on silent wings.
      kestrels: Kestrels hover over fields, and hunt mice from above.`,
    aspects: `How to recognise _: The shape of a bird and its beak tell more than the colour of its feathers.
      The calls of _: You often hear a bird long before you find its feathers in the binoculars.
      Where _ nest: Watch the nest through binoculars, so that the bird stays with its eggs.
      Watching _ in winter: Without leaves, a bird with fluffed feathers is easy to find with binoculars.
      Counting _: Walk the same route with binoculars each year, and note every bird and nest.`,
  },
  cycling: {
    subjects: `the chain: The chain carries the force of the pedals to the gears, and needs oil.
      the derailleur: The derailleur moves the chain between gears when a cable pulls it.
      rim brakes: Rim brakes press pads against the wheel when a cable pulls them.
      disc brakes: Disc brakes press pads against a rotor at the hub of the wheel.
      tyres: Tyres hold the air that cushions the wheel, and wear thin over time.
      spokes: Spokes keep the rim of the wheel round by their even tension.
      the saddle: The saddle carries the rider, and its height spares the knees.
      the handlebar: The handlebar steers, and its height spares the back of the rider.`,
    aspects: `Checking _ before a ride: A minute with the bicycle at home saves a repair on the road.
      Adjusting _: Put the bicycle on a stand, make one small change, and ride around the block.
      Cleaning _: Wash the bicycle with a soft brush after a wet ride, and dry it.
      Replacing _: Take the old part of the bicycle to the shop, and borrow the tool for the repair.
      Repairing _ on the road: A small tool and some tape let you ride the bicycle home.`,
  },
};

const authors = ['Amara', 'Bruno', 'Chen', 'Dalia', 'Emil', 'Farah'];
const levels = ['beginner', 'intermediate', 'advanced'];
const stopWords = new Set(
  'and are for from has have its that the them they when with you your each one'.split(' '),
);

const linesOf = (text: string): [name: string, sentence: string][] =>
  text.split('\n').map((line) => line.trim().split(': ') as [string, string]);

const wordsOf = (text: string): string[] =>
  (text.toLowerCase().match(/[a-z]{3,}/g) ?? [])
    .filter((word) => !stopWords.has(word))
    .map((word) => word.replace(/s$/, ''));

/** Pseudo-random numbers from 0 to 1, with the text as the seed. */
function numbersOf(text: string, count: number): number[] {
  let state = text.split('').reduce((hash, letter) => Math.imul(hash ^ letter.charCodeAt(0), 16_777_619), 1);
  return Array.from({ length: count }, () => {
    state = Math.imul(state ^ (state >>> 15), 2_246_822_519) + 1;
    return (state >>> 0) / 2 ** 32;
  });
}

function documents() {
  return Object.entries(topics).flatMap(([topic, { subjects, aspects }]) =>
    linesOf(subjects)
      .flatMap((subject) => linesOf(aspects).map((aspect) => ({ subject, aspect })))
      .map(({ subject, aspect }, at) => {
        const title = aspect[0].replace('_', subject[0]).replace(/^./, (first) => first.toUpperCase());
        const [author = 0, level = 0, year = 0, minutes = 0] = numbersOf(title, 4);
        return {
          id: `${topic}-${String(at + 1).padStart(2, '0')}`,
          metadata: {
            title,
            text: `${subject[1]} ${aspect[1]}`,
            topic,
            author: authors[Math.floor(author * authors.length)],
            level: levels[Math.floor(level * levels.length)],
            year: 2018 + Math.floor(year * 8),
            minutes: 2 + Math.floor(minutes * 14),
          },
        };
      }),
  );
}

/** Builds the sample documents with their embeddings. Every call returns the same rows. */
export function sampleRows(): VectorItem[] {
  const all = documents();
  // The name of the topic is added three times, so that each topic forms a separate group in a plot of the embeddings.
  const words = all.map(({ metadata: { title, text, topic } }) =>
    wordsOf(`${title} ${text} ${`${topic} `.repeat(3)}`),
  );
  const documentsWith = new Map<string, number>();
  for (const word of words.flatMap((its) => [...new Set(its)]))
    documentsWith.set(word, (documentsWith.get(word) ?? 0) + 1);
  return all.map((document, at) => {
    const sum = Array.from({ length: dimension }, () => 0);
    for (const word of words[at]!) {
      const weight = Math.log(all.length / documentsWith.get(word)!);
      for (const [axis, value] of numbersOf(word, dimension).entries()) sum[axis]! += weight * (value - 0.5);
    }
    const length = Math.hypot(...sum);
    return { ...document, embedding: sum.map((value) => Number((value / length).toFixed(4))) };
  });
}
