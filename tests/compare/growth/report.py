"""Judges the rows of the axes, and prints them."""

# In milliseconds, kB, requests and inodes.
NOISE = {"cpu": 8.0, "wire": 20.0, "hub": 2.0, "inodes": 2.0}
TOLERANCE = 1.5
LABELS = {"wire": "    wire, kB", "hub": "    hub, requests", "inodes": "    new inodes"}


def fails(row):
    small, large = (cost[row["unit"]] for cost in row["costs"])
    return large > TOLERANCE * row["need"] * small + NOISE[row["unit"]]


def heading(row):
    small, large = (cost["size"] for cost in row["costs"])
    details = "ms at 10 N: node member command   peak MiB: node, member"
    return f"\n{row['axis'] + ':':<52}{small:>9}{large:>9}  ratio need       {details}"


def line(row):
    unit, (small, large) = row["unit"], row["costs"]
    ratio = f"{large[unit] / small[unit]:.1f}" if small[unit] >= 0.5 else "-"
    label = f"{row['name']}, ms" if unit == "cpu" else LABELS[unit]
    verdict = "FAIL" if fails(row) else ""
    text = f"{label:<52}{small[unit]:>9.0f}{large[unit]:>9.0f}{ratio:>7}{row['need']:>5} {verdict:<5}"
    if unit == "cpu":
        text += f"{large['node']:>17.0f}{large['member']:>7.0f}{large['command']:>8.0f}   "
        text += f"{small['peak']:.0f} > {large['peak']:.0f}, {small['member_peak']:.0f} > {large['member_peak']:.0f}"
    return text.rstrip()


def print_table(rows):
    """Leaves out rows that lack their second size. Returns the number of rows that fail."""
    whole = [row for row in rows if len(row["costs"]) == 2]
    axis = None
    for row in whole:
        if row["axis"] != axis:
            axis = row["axis"]
            print(heading(row))
        print(line(row))
    return sum(map(fails, whole))
